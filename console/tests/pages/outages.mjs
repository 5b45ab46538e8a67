// What the console shows while the cluster does not respond.
import assert from 'node:assert/strict';
import { forms } from '../forms.mjs';
import { succeeded } from '../harness.mjs';

export async function run(t) {
  if (!t.full) return;
  const [{ page }, ui] = [t, forms(t)];
  await t.step('a panel that cannot load leaves the form as it is', async () => {
    await page.goto('/console/projects/default/new-vm');
    await ui.fill({ Name: 'typed' }, page);
    await page.route('**/assets/TaskPanel-*', (route) => route.abort());
    await ui.press('Tasks');
    await ui.shows('Cannot load this part');
    assert.equal(await page.getByLabel('Name', { exact: true }).inputValue(), 'typed');
    await page.unrouteAll();
  });
  await t.step('a task is followed through an outage', async () => {
    await page.goto('/console/projects/default/volumes');
    await page.route('**/operations/*', (route) => route.abort());
    await ui.press('Create volume');
    assert.equal(await ui.attempt('Create volume', { Name: 'outage', Size: '1' }), undefined);
    await ui.shows('Waiting for the cluster');
    await page.unrouteAll();
    await succeeded(page, 'Create outage');
    await t.hearth('volume', 'delete', 'outage', '--purge', '--wait');
  });
}
