import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { fileOf, forms } from '../forms.mjs';
import { MARKUP } from '../harness.mjs';

const ZONE = 'example.test';

export async function run(t) {
  const ui = forms(t);
  const records = async (name) => (await t.json('dns', 'record', 'list', ZONE, name)).map(({ data }) => data).sort();

  await t.step('add a DNS record and undo that', async () => {
    await t.open('/projects/default/dns');
    await ui.create('Create zone', { Domain: ZONE });
    await ui.heading(ZONE);
    // A session can create TSIG keys, but cannot read private DNSSEC keys.
    const exported = await t.page.request.post(`/v1/zones/${ZONE}/dnssec/export`, { headers: { origin: t.url } });
    assert.match(await exported.text(), /hearth-dns-keys/);
    await ui.create('Add record', { Name: 'note', Type: 'TXT', Values: MARKUP });
    await ui.row('<script>window.injected=1</script>').waitFor();
    assert.deepEqual(await records('note'), [`"${MARKUP.replaceAll('"', '\\"')}"`]);
    await ui.follow('History');
    await ui.shows(/\+ note .*<script>/);
    await ui.create('Undo', {}, 'Undo change');
    await ui.shows(/- note .*<script>/);
    assert.deepEqual(await records('note'), []);
  });
  if (!t.full) return;

  await t.step('edit and delete records', async () => {
    await ui.follow('Records');
    await ui.press('Add record');
    assert.match(await ui.attempt('Add record', { Name: 'www', Values: '192.0.2.300' }), /192\.0\.2\.300/);
    await ui.submit('Add record', { Values: '192.0.2.1\n192.0.2.2' });
    await ui.create('Add record', { Type: 'MX', Values: '10 mail' });
    await ui.row(`10 mail.${ZONE}.`).waitFor();
    await ui.act('Edit', 'www A 192.0.2.1', 'Save', { Values: '192.0.2.1\n192.0.2.3', 'TTL (seconds)': '60' });
    await ui.act('Delete', 'www A 192.0.2.1', 'Delete record');
    assert.deepEqual(await records('www'), ['192.0.2.3']);
    await ui.create('Add record', { Name: 'app', 'Follow a VM': true, VM: 'web' });
    await ui.row('follows web').first().waitFor();
    await ui.look(`/projects/default/dns/${ZONE}`, `/projects/default/dns/${ZONE}?tab=history`);
    await ui.follow('Records');
    await ui.act('Delete', 'app A', 'Delete record');
    assert.deepEqual(await records('app'), []);
  });

  await t.step('export and import a zone file', async () => {
    const [download] = await Promise.all([t.page.waitForEvent('download'), ui.press('Export zone file')]);
    const text = await readFile(await download.path(), 'utf8');
    await ui.press('Import zone file');
    await ui.fill({
      'Zone file': fileOf('new.zone', `${text.replace(/^www.*\n/m, '')}new.${ZONE}. 60 IN A 192.0.2.9\n`),
    });
    await ui.shows(/1 name added, \d changed, 1 removed/);
    assert.deepEqual(await records('new'), []);
    await ui.submit('Import');
    assert.deepEqual([await records('new'), await records('www')], [['192.0.2.9'], []]);
  });

  await t.step('sign, change and delete a zone', async () => {
    await ui.follow('DNSSEC');
    await ui.create('Sign zone');
    await ui.act('Roll over', 'ZSK', 'Start rollover');
    await ui.row('ZSK').nth(1).waitFor();
    await ui.look();
    await ui.create('Unsign zone');
    await ui.create('Confirm DS removal', {}, 'Confirm');
    await ui.act('Edit settings', undefined, 'Save', { 'Allow transfers from': '192.0.2.0/24' });
    assert.deepEqual((await t.json('dns', 'zone', 'show', ZONE)).primary.allow_transfer, ['192.0.2.0/24']);
    await ui.look(`/projects/default/dns/${ZONE}?tab=settings`, '/projects/default/dns');
    await ui.act('Delete', ZONE, 'Delete zone', { confirm: ZONE });
    await assert.rejects(t.hearth('dns', 'zone', 'show', ZONE));
  });

  await t.step('create, change and delete a secondary zone', async () => {
    await ui.create('Create zone', { Domain: 'copy.test', Secondary: true, 'Primary servers': '127.0.0.1:5399' });
    await ui.heading('copy.test');
    await ui.create('Edit settings', { 'Primary servers': '127.0.0.1:5398' }, 'Save');
    assert.deepEqual((await t.json('dns', 'zone', 'show', 'copy.test')).copy.primaries, ['127.0.0.1:5398']);
    await ui.act('Delete', undefined, 'Delete zone', { confirm: 'copy.test' });
    await ui.heading('DNS');
  });
}
