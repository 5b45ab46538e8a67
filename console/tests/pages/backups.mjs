import assert from 'node:assert/strict';
import { mkdtemp } from 'node:fs/promises';
import { join } from 'node:path';
import { forms } from '../forms.mjs';
import { MARKUP } from '../harness.mjs';

const PASSPHRASE = 'correct horse battery staple';

export async function run(t) {
  if (!t.full) return;
  const ui = forms(t);

  await t.step('add and check a backup target', async () => {
    await t.open('/backup-targets');
    await ui.press('Add target');
    const fields = {
      Name: 'nas',
      Directory: true,
      Path: await mkdtemp(join(t.scratch, 'backups-')),
      Passphrase: PASSPHRASE,
    };
    assert.match(await ui.attempt('Add target', { ...fields, 'Repeat passphrase': 'a typo' }), /differ/);
    await ui.submit('Add target', { 'Repeat passphrase': PASSPHRASE });
    await ui.act('Edit', 'nas', 'Save', { 'Available to all projects': false, default: true });
    await ui.choose('Check', 'nas');
    await ui.shows('nas is usable');
    await ui.choose('Collect garbage', 'nas');
    await ui.finished('garbage');
    await ui.look();
  });

  await t.step('back up, verify and restore a VM', async () => {
    await t.open('/projects/default/backups');
    await ui.create('Back up a VM', { VM: 'web', Description: MARKUP }, 'Back up');
    await ui.finished('Back up web');
    await ui.act('Verify', 'web', 'Verify');
    await ui.row(MARKUP).getByText('intact').waitFor();
    await ui.look();
    const disk = await ui.download(() => ui.act('Download', 'web', 'Download'));
assert.deepEqual([disk.length, disk.readUInt16BE(510)], [(await t.json('vm', 'show', 'web')).disk_bytes, 0x55aa]);
await ui.act('Restore', 'web', 'Restore');
    await ui.finished('Restore web-restored');
    await t.hearth('vm', 'delete', 'web-restored', '--wait');
    await ui.act('Delete', 'web', 'Delete backup');
    assert.deepEqual(await t.json('backup', 'list'), []);
  });

  await t.step('create, change and delete a schedule', async () => {
    await ui.create('Create schedule', { Name: 'nightly', 'When (UTC)': '0 0 29 2 *', 'By name': true, web: true });
    await ui.act('Edit', 'nightly', 'Save', { Weekly: '', Last: '2', 'All VMs': true });
    await ui.row('last 2, 7 daily, 6 monthly').waitFor();
    await ui.look();
    await ui.choose('Disable', 'nightly');
    await ui.row('disabled').waitFor();
    await ui.act('Delete', 'nightly', 'Delete schedule');
    await ui.shows('No schedules');
  });

  await t.step('back up the cluster', async () => {
    await t.open('/cluster-backups');
    await ui.create('Set schedule', { 'When (UTC)': '0 0 29 2 *' }, 'Save');
    await ui.create('Back up now', { Description: MARKUP }, 'Back up');
    await ui.row(MARKUP).getByText('ok', { exact: true }).waitFor({ timeout: 300_000 });
    await ui.look();
    await ui.act('Delete', (await t.json('cluster', 'backup', 'list'))[0].id, 'Delete backup');
    await ui.press('More schedule actions');
    await t.page.getByRole('menuitem').click();
    await ui.submit('Delete schedule');
    await t.open('/backup-targets');
    await ui.act('Delete', 'nas', 'Delete target', { confirm: 'nas' });
    await ui.shows('No backup targets');
  });
}
