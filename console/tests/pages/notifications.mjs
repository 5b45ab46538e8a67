import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { forms } from '../forms.mjs';
import { MARKUP } from '../harness.mjs';

export async function run(t) {
  if (!t.full) return;
  const ui = forms(t);

  await t.step('add, test and delete a notification target and a silence', async () => {
    const titles = [];
    const server = createServer((request, response) => {
      titles.push(request.headers.title);
      response.end();
    });
    await once(server.listen(0, '127.0.0.1').unref(), 'listening');
    await t.open('/notifications');
    const URL = `http://127.0.0.1:${server.address().port}/topic`;
    await ui.create('Add target', { Name: 'phone', Kind: 'ntfy', URL }, 'Add target');
    await ui.act('Edit', 'phone', 'Save', { 'Excluded checks': 'disk-low' });
    assert.deepEqual((await t.json('notification', 'target', 'show', 'phone')).exclude_checks, ['disk-low']);
    await ui.choose('Send test', 'phone');
    await ui.shows('Sent a test notification');
    assert.match(titles.join(), /test notification/);
    await ui.create('Add silence', { Check: 'node-down', Comment: MARKUP }, 'Add silence');
    await ui.look();
    const [{ id }] = await t.json('notification', 'silence', 'list');
    await ui.act('End', id, 'End silence');
    await ui.act('Delete', 'phone', 'Delete target');
    assert.deepEqual(await t.json('notification', 'target', 'list'), []);
    server.close();
  });
}
