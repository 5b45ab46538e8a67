// The order of the acceptance test. Each file in pages/ exports `run`, and may export `setup`, `finish` and `sweep`.
import { readdir } from 'node:fs/promises';
import * as session from './session.mjs';
import * as vms from './vms.mjs';

export async function acceptance(t) {
  const files = await readdir(new URL('pages/', import.meta.url));
  const areas = await Promise.all(files.sort().map((file) => import(`./pages/${file}`)));
  for (const area of areas) await area.setup?.(t);
  await session.signIn(t);
  await vms.create(t);
  await vms.use(t);
  for (const area of areas) await area.run?.(t);
  await session.viewer(t);
  await t.step('check the pages with axe', () =>
    sweep(t, t.full ? [...vms.sweep, ...areas.flatMap((area) => area.sweep ?? [])] : vms.sweep.slice(0, 3)),
  );
  await vms.failures(t);
  await vms.remove(t);
  for (const area of areas) await area.finish?.(t);
  await session.signOut(t);
}

const DESKTOP = { width: 1360, height: 900 };
const LOOKS = [
  ['light', 'light', DESKTOP],
  ['dark', 'dark', DESKTOP],
  ['phone', 'light', { width: 390, height: 844 }],
];

/** Checks pages with axe. The full level does so in both themes and on a phone, and keeps screenshots. */
export async function sweep(t, paths) {
  const { page } = t;
  const { findings } = t;
  for (const [look, colorScheme, viewport] of t.full ? LOOKS : LOOKS.slice(0, 1)) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize(viewport);
    for (const path of paths) {
      await t.open(path);
      findings.push(...(await t.axe()).map((finding) => `${look} ${finding}`));
      if (await page.evaluate(() => document.documentElement.scrollWidth > window.innerWidth))
        findings.push(`${look} ${path}: wider than the window`);
      if (await page.getByText(/^(Page not found|Could not load this)$/).count())
        findings.push(`${look} ${path}: did not load`);
      if (t.full) await t.screenshot(`${path} ${look}`);
    }
  }
  await page.emulateMedia({ colorScheme: 'light' });
  await page.setViewportSize(DESKTOP);
}
