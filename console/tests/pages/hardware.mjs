// Export and import of VMs, their hardware, and device mappings.
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { fileOf, forms } from '../forms.mjs';

export async function run(t) {
  if (!t.full) return;
  const ui = forms(t);

  await t.step('export a VM, import it and change its hardware', async () => {
    await t.open('/projects/default/vms');
    const [download] = await Promise.all([t.page.waitForEvent('download'), ui.choose('Export as OVA', 'web')]);
    await ui.press('Import VM');
    const field = 'OVA or Proxmox backup';
    assert.match(await ui.attempt('Import', { [field]: fileOf('a.ova', '<html></html>'), Name: 'moved' }), /HTML/);
    await ui.submit('Import', { [field]: fileOf('web.ova', await readFile(await download.path())) });
    await ui.shows('a VM of this cluster has that UUID');
    await t.page.keyboard.press('Escape');
    await ui.act('Hardware', 'moved', 'Save', {
      'NIC model': 'vmxnet3',
      'Volume buses': 'scsi',
      'cloud-init drive': true,
    });
    await ui.finished('Update moved');
    const { settings } = await t.json('vm', 'show', 'moved');
    assert.deepEqual([settings.nic_model, settings.volume_buses, !settings.no_cloud_init], ['vmxnet3', ['scsi'], true]);
    await t.hearth('vm', 'delete', 'moved', '--purge', '--wait');
  });

  await t.step('copy a file to a guest and back, and set its password', async () => {
    async function inGuest(name, label, fields) {
      await ui.press('Guest actions');
      await t.page.getByRole('menuitem', { name }).click();
      await ui.submit(label, fields);
    }
    await t.open('/projects/default/vms/web');
    await inGuest('Upload a file', 'Upload', { File: fileOf('a&b.txt', 'grüße'), 'Path in the guest': '/tmp/' });
    assert.equal(
      String(await ui.download(() => inGuest('Download a file', 'Download', { 'Path in the guest': '/tmp/a&b.txt' }))),
      'grüße',
    );
    const accounts = () =>
      t.hearth('vm', 'exec', 'web', '--', 'sh', '-c', 'grep -h ^root: /etc/passwd /etc/shadow; true');
    // BusyBox does not find a user by ID whose password field is empty, as it is in the tiny image.
    await t.hearth('vm', 'exec', 'web', '--', 'sed', '-i', 's/^root::/root:x:/', '/etc/passwd');
    assert.doesNotMatch(await accounts(), /^root:[^:]{13}/m);
    await inGuest('Set a password', 'Set password', { Password: 'it’s new', 'Repeat password': 'it’s new' });
    assert.match(await accounts(), /^root:[^:]{13}/m);
  });
  await t.step('paste text on the screen', async () => {
    const text = 'Pa$$ "w_0rd" <~|?>; [a-z]\\';
    await t.hearth('vm', 'exec', 'web', '--', 'sh', '-c', 'exec 3</dev/tty1; setsid head -n 1 <&3 >/tmp/typed 2>&1 &');
    await t.open('/projects/default/vms/web?tab=screen');
    await t.page.getByRole('status').getByText('connected', { exact: true }).waitFor();
    await ui.create('Paste text', { Text: `${text}\n` }, 'Type it');
    assert.equal(
      await t.hearth(
        'vm',
        'exec',
        'web',
        '--timeout',
        '90',
        '--',
        'sh',
        '-c',
        'until grep . /tmp/typed; do sleep 1; done',
      ),
      `${text}\n`,
    );
  });
  await t.step('create, edit and delete a device mapping', async () => {
    await t.open('/devices');
    await ui.create('Create device mapping', { Name: 'gpu', default: true }, 'Create mapping');
    await ui.act('Edit', 'gpu', 'Save', { 'Available to all projects': true });
    assert((await t.json('device', 'show', 'gpu')).config.all_projects);
    await ui.look();
    await ui.act('Delete', 'gpu', 'Delete mapping');
    await ui.shows('No device mappings');
  });
}
