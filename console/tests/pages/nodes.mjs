// Nodes of a cluster without an address. Joins, bare metal and upgrades are in machines.mjs.
import assert from 'node:assert/strict';
import { forms } from '../forms.mjs';

export async function run(t) {
  if (!t.full) return;
  const ui = forms(t);
  const busy = (await t.json('vm', 'show', 'web')).node;
  const idle = busy === 'node01' ? 'node02' : 'node01';
  const status = (text) => t.page.locator('.page-header .badge', { hasText: text }).waitFor();

  await t.step('label, cordon, drain and maintain a node', async () => {
    await t.open(`/nodes/${idle}`);
    await ui.choose('Edit labels');
    await ui.press('Add label');
    await ui.submit('Save', { 'Key 1': 'rack', 'Value 1': 'a1' });
    await ui.shows('rack=a1');
    await ui.choose('Edit labels');
    await ui.press('Remove rack');
    await ui.submit('Save');
    assert.deepEqual((await t.json('node', 'show', idle)).labels ?? {}, {});
    await ui.create('Cordon');
    await status('cordoned');
    await ui.act('Drain', undefined, 'Drain');
    await status('drained');
    await ui.create('Uncordon');
    await status('ready');
    await ui.create('Start maintenance');
    await ui.shows('No VMs are left on this node.');
    await ui.create('End maintenance');
    await status('ready');
    await ui.look('/nodes', `/nodes/${busy}`, `/nodes/${busy}?tab=metrics`, `/nodes/${busy}?tab=host`);
  });

  await t.step('pages that need a cluster address say so', async () => {
    for (const path of ['/metal', '/upgrades']) {
      await t.open(path);
      await ui.shows('This cluster runs on one machine');
    }
  });
}
