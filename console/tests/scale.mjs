// A list of 5000 real, stopped VMs: only the rows on screen are rendered, and search, sorting and selection work.
import assert from 'node:assert/strict';
import { succeeded } from './harness.mjs';

const COUNT = 5000;
const CONCURRENCY = 4;
const MAX_RENDERED_ROWS = 60;

const nameOf = (number) => `vm-${String(number).padStart(4, '0')}`;

async function createVms(t) {
  const token = /hearth-ak\S+/.exec(await t.hearth('iam', 'key', 'create', 'scale'))[0];
  const queue = Array.from({ length: COUNT }, (_, index) => index + 1).values();
  async function work() {
    for (const number of queue) {
      const data = {
        name: nameOf(number),
        image: 'tiny',
        memory_bytes: 64 << 20,
        start: false,
        labels: { shard: `s${number % 10}` },
      };
      const response = await t.page.request.post('/v1/projects/default/vms', {
        data,
        headers: { authorization: `Bearer ${token}` },
      });
      assert.equal(response.status(), 202, await response.text());
    }
  }
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
}

export async function scale(t) {
  await t.step(`create ${COUNT} VMs`, () => createVms(t));
  await useList(t);
}

export async function useList(t) {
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
  });
}
