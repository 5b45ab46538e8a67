// Forms do what they show, and lose neither the user's entries nor someone else's change.
import assert from 'node:assert/strict';
import { compareAll, editManagedVm } from '../equivalence/compare.mjs';
import { fileOf, forms } from '../forms.mjs';
import { hasTerraform } from '../terraform.mjs';

const PROJECT = '/projects/default';

export async function run(t) {
  await compareAll(t, 'essential');
  if (hasTerraform)
    await t.step('the block of an edit keeps a managed VM’s disks and user data', () => editManagedVm(t));
  await t.page.goto('/console/');
  await conflicts(t, forms(t));
  await leaving(t, forms(t));
}

async function conflicts(t, ui) {
  await t.step('an edit of records keeps a value that was added meanwhile', async () => {
    await t.hearth('dns', 'zone', 'create', 'race.test');
    await t.hearth('dns', 'record', 'add', 'race.test', 'note', 'TXT', 'mine');
    await t.open(`${PROJECT}/dns/race.test`);
    await ui.choose('Edit', 'note TXT');
    await ui.fill({ 'TTL (seconds)': '60' });
    await t.hearth('dns', 'record', 'add', 'race.test', 'note', 'TXT', 'theirs');
    assert.match(await ui.attempt('Save'), /changed/);
    assert.equal((await t.json('dns', 'record', 'list', 'race.test', 'note')).length, 2);
    await ui.press('Cancel');
    await t.hearth('dns', 'zone', 'delete', 'race.test', '--force');
  });
  await t.step('an edit fails if the settings have changed, but not if only their use has', async () => {
    await t.hearth('network', 'create', 'race', '--subnet', '10.98.0.0/24');
    await t.open(`${PROJECT}/networks/race`);
    await ui.press('Edit');
    await ui.fill({ MTU: '1300' });
    await t.hearth('network', 'update', 'race', '--secondary-range', '10.244.0.0/16');
    assert.match(await ui.attempt('Save'), /changed since you opened the form/);
    await ui.press('Cancel');
    await ui.press('Edit');
    await ui.fill({ MTU: '1300' });
    await t.hearth('vm', 'create', 'racer', '--image', 'tiny', '--network', 'race', '--no-start', '--wait');
    assert.equal(await ui.attempt('Save'), undefined);
    const { mtu, secondary_ranges } = await t.json('network', 'show', 'race');
    assert.deepEqual([mtu, secondary_ranges], [1300, ['10.244.0.0/16']]);
    await t.hearth('vm', 'delete', 'racer', '--purge', '--wait');
    await t.hearth('network', 'delete', 'race');
  });
}

async function leaving(t, ui) {
  const { page } = t;
  const goTo = (name) => page.getByRole('navigation', { name: 'Main' }).getByRole('link', { name }).click();
  /** Does something that must ask a question, and answers it. */
  async function asks(question, answer, act) {
    const asked = page.waitForEvent('dialog').then((dialog) => dialog[answer]().then(() => dialog.message()));
    assert.match((await Promise.all([asked, act()]))[0], question);
  }
  await t.step('a link, Escape and Back ask before they discard a form or an upload', async () => {
    await page.goto(`/console${PROJECT}/new-vm`);
    await ui.fill({ Name: 'typed' }, page);
    await asks(/Discard/, 'dismiss', () => goTo('Images'));
    assert.equal(await page.getByLabel('Name', { exact: true }).inputValue(), 'typed');
    await asks(/Discard/, 'accept', () => goTo('Images'));
    await ui.press('Add image');
    await ui.fill({ File: fileOf('slow.raw', Buffer.alloc(1024)) });
    await asks(/Discard/, 'dismiss', () => page.keyboard.press('Escape'));
    // The request is held, so that the upload stays in progress.
    await page.route('**/images/slow', () => {});
    await ui.press('Import image');
    await ui.dialog.getByRole('status').waitFor();
    await asks(/cancels the transfer/, 'dismiss', () => page.evaluate(() => window.history.back()));
    await page.waitForURL('**/images');
    await ui.dialog.getByRole('status').waitFor();
    await ui.press('Cancel');
    await page.unrouteAll();
  });
}
