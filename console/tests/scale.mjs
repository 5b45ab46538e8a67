// A list of 5000 VMs, which tests/functional/console/copies.rs has stored: only the rows on screen are rendered, and
// search, sorting and selection work.
import assert from 'node:assert/strict';
import { succeeded } from './harness.mjs';

const COUNT = 5000;
const MAX_RENDERED_ROWS = 60;

const nameOf = (number) => `vm-${String(number).padStart(4, '0')}`;

export async function scale(t) {
  const { page } = t;
  const link = (number) => page.getByRole('link', { name: nameOf(number), exact: true });
  await t.step('open the list', async () => {
    await page.goto('/console/projects/default/vms');
    await t.signIn(t.admin);
    await page.getByText('5,000 total').waitFor();
  });
  // How long each input took to reach the screen, as the browser measures it.
  await page.evaluate(() => {
    window.latencies = [];
    const record = (list) => window.latencies.push(...list.getEntries().map(({ duration }) => duration));
    new window.PerformanceObserver(record).observe({ type: 'event', durationThreshold: 16 });
  });
  await t.step('sort, scroll, search and select', async () => {
    await page.getByRole('button', { name: 'Name' }).click();
    await link(1).waitFor();
    await page.evaluate(() => window.scrollTo(0, document.body.scrollHeight));
    await link(COUNT).waitFor();
    assert((await page.locator('tbody tr').count()) < MAX_RENDERED_ROWS);
    await page.getByRole('searchbox').pressSequentially('shard=s7', { delay: 100 });
    await page.getByText('500 of 5,000 total').waitFor();
    await page.getByLabel('Select all').check();
    await page.getByText('500 selected').waitFor();
    await t.screenshot('long-list');
  });
  console.log(`slowest input: ${await page.evaluate(() => Math.max(16, ...window.latencies))} ms`);
  await t.step('a bulk action reaches only the rows that are shown', async () => {
    await page.getByRole('searchbox').fill('shard=s7 vm-001');
    await page.getByText('1 selected').waitFor();
    await page.getByRole('button', { name: 'Delete', exact: true }).click();
    await page.getByLabel(/to confirm/).fill('delete 1');
    await page.keyboard.press('Enter');
    await succeeded(page, 'Delete 1 VM');
    await page.getByText('0 of 4,999 total').waitFor();
    await assert.rejects(t.hearth('vm', 'show', nameOf(17)));
  });
}
