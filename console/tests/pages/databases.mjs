import assert from 'node:assert/strict';
import { forms } from '../forms.mjs';
import { MARKUP } from '../harness.mjs';

export async function run(t) {
  if (!t.full) return;
  const ui = forms(t);
  const get = async (...args) => (await t.hearth('db', 'get', 'shop', ...args)).trim();

  await t.step('create a database, and add text and binary keys', async () => {
    await t.open('/projects/default/databases');
    await ui.create('Create database', { Name: 'shop', 'Size quota': '1' });
    await ui.act('Edit quotas', 'shop', 'Save', { 'Size quota': '', 'Rate limit (requests per second)': '500' });
    await ui.row('500/s').waitFor();
    await ui.look();
    await ui.follow('shop');
    await ui.create('Add key', { Key: `../${MARKUP}`, Value: `-${MARKUP}` });
    await ui.row(`../${MARKUP}`).waitFor();
    assert.equal(await get(`../${MARKUP}`), `-${MARKUP}`);
    await ui.create('Add key', { 'Key encoding': 'hex', Key: '00ff', 'Value encoding': 'hex', Value: 'fe 0d 0a' });
    assert.equal(await get('--hex', '00ff'), 'fe0d0a');
    await ui.press('Add key');
    assert.match(await ui.attempt('Add key', { 'Key encoding': 'hex', Key: '00ff' }), /already exists/);
    await ui.submit('Add key', { Key: '01' });
    await ui.look('/projects/default/databases/shop?tab=details', '/projects/default/databases/shop');
  });

  await t.step('an edit does not overwrite a concurrent change', async () => {
    await ui.press('00ff');
    await ui.fill({ Value: 'aa' });
    await t.hearth('db', 'put', 'shop', '--hex', '00ff', 'bb');
    assert.match(await ui.attempt('Save'), /has changed/);
    await ui.press('Cancel');
    await ui.create('00ff', { Value: 'cc' }, 'Save');
    assert.equal(await get('--hex', '00ff'), 'cc');
  });

  await t.step('page through keys, and delete a key and the database', async () => {
    await t.page.evaluate(async () => {
      const put = (key) => fetch(`/v1/databases/shop/keys/${key}?mode=txn`, { method: 'PUT', body: key });
      for (let n = 100; n < 205; n += 5) await Promise.all([0, 1, 2, 3, 4].map((i) => put(`k${n + i}`)));
    });
    await ui.fill({ 'Key space': 'txn' }, t.page);
    await ui.press('Load more');
    await ui.fill({ 'Key prefix': 'k20' }, t.page);
    await ui.press('Scan');
    await ui.act('Delete', 'key k204', 'Delete key');
    await ui.row('k204').waitFor({ state: 'hidden' });
    assert.equal(await ui.row('k20').count(), 4);
    await ui.act('Delete', undefined, 'Delete database', { confirm: 'shop' });
    await ui.shows('No databases');
  });
}
