// Navigation, capacity, downloads, tasks and logs.
import assert from 'node:assert/strict';
import { mkdir, readFile, stat, statfs, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { forms } from '../forms.mjs';

/** What a browser leaves of a screen of 1366 by 768 pixels. */
const LAPTOP = { width: 1366, height: 650 };

export const sweep = [
  '/vms',
  '/storage',
  '/storage?tab=orphans',
  '/tools',
  '/logs',
  '/keys',
  '/authentication',
  '/authentication?tab=providers',
  '/authentication?tab=ldap',
  '/projects?tab=hierarchy',
  '/projects?tab=deleted',
  '/projects?tab=quota',
  '/roles?tab=applications',
  '/bindings?tab=denies',
  '/projects/default/dns?tab=keys',
];

export async function run(t) {
  const [{ page }, ui] = [t, forms(t)];
  await t.step('each view of the navigation fits a laptop', async () => {
    const [sidebar, size] = [page.getByRole('navigation', { name: 'Main' }), page.viewportSize()];
    await page.setViewportSize(LAPTOP);
    await t.open('/');
    for (const [view, name] of [
      ['System', 'Nodes'],
      ['Identity', 'Users'],
      ['Project', 'Activity'],
    ]) {
      await ui.press(view);
      await sidebar.getByRole('link', { name }).waitFor();
      assert.equal(await sidebar.evaluate((element) => element.scrollHeight - element.clientHeight), 0, view);
    }
    await page.setViewportSize(size);
  });
  await t.step('the overview counts a file system once, however many nodes use it', async () => {
    const label = await page
      .getByRole('group', { name: 'Local storage used' })
      .getByRole('meter')
      .getAttribute('aria-label');
    const [, number, unit] = /([\d.]+) (\w)iB/.exec(label);
    const { blocks, bsize } = await statfs(t.dataDirectory);
    assert.equal(Math.round((number * 1024 ** ' KMGTP'.indexOf(unit)) / (blocks * bsize)), 1, label);
  });
  await t.step('download the CLI, the provider and the CA, and nothing else', async () => {
    const [directory, provider] = [
      join(t.dataDirectory, 'downloads'),
      'terraform-provider-hearth_1.0.0_darwin_arm64.zip',
    ];
    await mkdir(directory, { recursive: true });
    for (const name of [provider, 'notes.txt']) await writeFile(join(directory, name), name);
    await t.open('/tools');
    assert.equal(String(await ui.download(() => ui.follow(provider))), provider);
    assert.deepEqual(
      await ui.download(() => ui.press('Download CA certificate')),
      await readFile(join(t.dataDirectory, 'pki/ca.crt')),
    );
    const cli = await page.request.head(await page.getByRole('link', { name: /^hearth-linux/ }).getAttribute('href'));
    assert.equal(Number(cli.headers()['content-length']), (await stat(t.hearthPath)).size);
    for (const name of ['notes.txt', '..%2Fpki%2Fca.crt'])
      assert.equal((await page.request.get(`/console/downloads/${name}`)).status(), 404, name);
  });
  if (t.full) await operate(t, ui);
}

async function operate(t, ui) {
  await t.step('follow a backup in the task panel, and cancel it', async () => {
    const [directory, passphrase] = [join(t.scratch, 'slow'), join(t.scratch, 'slow.txt')];
    await mkdir(directory);
    await writeFile(passphrase, 'correct horse battery staple');
    await t.hearth('backup', 'target', 'create', 'slow', '--directory', directory, '--passphrase-file', passphrase);
    await t.hearth('backup', 'target', 'update', 'slow', '--upload-limit', '1MiB');
    await t.hearth('vm', 'exec', 'web', '--', 'sh', '-c', 'head -c 100000000 /dev/urandom >/data/noise; sync');
    await t.open('/projects/default/vms');
    await ui.press('Tasks');
    await t.hearth('backup', 'create', 'web', '--target', 'slow');
    await ui
      .row(/^Backup\s*web/)
      .getByRole('progressbar')
      .waitFor();
    await t.screenshot('task panel');
    await ui.create('Cancel', {}, 'Cancel task');
    await ui.row(/^Backup\s*web\s*failed.*cancel/).waitFor();
    await ui.press('Close tasks');
  });
  await t.step('search the logs, and check a permission', async () => {
    await t.open('/logs');
    await ui.fill({ Process: 'flashdns' }, t.page);
    await t.page.keyboard.press('Enter');
    await t.page.waitForFunction(() => {
      const lines = [...document.querySelectorAll('.log .muted')];
      return lines.length > 0 && lines.every((line) => line.textContent.endsWith('flashdns'));
    });
    assert.equal((await ui.download(() => ui.press('Download support bundle'))).readUInt16BE(), 0x1f8b);
    await t.open('/projects/default/access?tab=check');
    await ui.fill({ Permission: 'vmc.vm.delete', Name: t.admin.username }, t.page);
    await ui.press('Check');
    await ui.shows(/^allowed$/);
    await ui.shows(/^The role admin of .* on the whole cluster$/);
    await ui.look();
  });
}
