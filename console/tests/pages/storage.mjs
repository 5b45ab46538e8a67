// Images, volumes and placement groups. The upload of an image is in vms.mjs.
import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { once } from 'node:events';
import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { fileOf, forms } from '../forms.mjs';

const DISK = Buffer.concat([Buffer.alloc(510, 7), Buffer.from([0x55, 0xaa]), Buffer.alloc((1 << 20) - 512)]);

export async function run(t) {
  if (!t.full) return;
  await images(t, forms(t));
  await volumes(t, forms(t));
  await placementGroups(t, forms(t));
}

async function images(t, ui) {
  await t.step('import images from a URL, the catalog and a VM', async () => {
    const digest = createHash('sha512').update(DISK).digest('hex');
    const mirror = createServer(({ url }, response) => response.end(url.endsWith('SUMS') ? digest : DISK));
    await once(mirror.listen(0, '127.0.0.1'), 'listening');
    const origin = `http://127.0.0.1:${mirror.address().port}`;
    try {
      await t.open('/projects/default/images');
      await ui.press('Add image');
      const wrong = { URL: true, 'Image URL': `${origin}/My_Disk.raw`, Checksum: '0'.repeat(64) };
      assert.match(await ui.attempt('Import image', wrong), /SHA-256 is/);
      await ui.submit('Import image', { Checksum: `${origin}/SHA512SUMS` });
      await ui.create('Add image', { Catalog: true, Mirror: origin, Distribution: 'debian-13' }, 'Import image');
    } finally {
      mirror.close();
    }
    await ui.create('Add image', { 'From VM': true, VM: 'web', Name: 'golden' }, 'Import image');
    await ui.look();
    await ui.press('my-disk');
    await ui.shows(createHash('sha256').update(DISK).digest('hex'));
    await ui.press('Done');
  });

  await t.step('publish and delete images', async () => {
    await ui.act('Publish', 'debian-13', 'Publish');
    await ui.act('Unpublish', 'debian-13 (public)', 'Unpublish');
    await ui.row('debian-13').getByText('private').waitFor();
    await ui.act('Publish', 'debian-13', 'Publish');
    const names = ['debian-13 (public)', 'my-disk', 'golden'];
    for (const name of names) await ui.act('Delete', name, 'Delete image');
    assert.doesNotMatch(await t.hearth('image', 'list'), /debian-13|my-disk|golden/);
  });
}

async function volumes(t, ui) {
  const show = (name) => t.json('volume', 'show', name);
  await t.step('create, fill, resize and copy a volume', async () => {
    const { node } = await t.json('vm', 'show', 'web');
    await t.open('/projects/default/volumes');
    await ui.create('Create volume', { Name: 'data', Size: '2', 'Unit of size': 'MiB', Node: node });
    await ui.finished('Create data');
    await ui.act('Upload contents', 'data', 'Replace contents', {
      'Disk image': fileOf('disk.raw', DISK),
      confirm: 'data',
    });
    await ui.act('Resize', 'data', 'Resize', { 'New size': '4' });
    await ui.finished('Resize data');
    await ui.act('Take snapshot', 'data', 'Take snapshot', { Name: 'snap' });
    await ui.finished('Create snap');
    await ui.act('Clone', 'snap', 'Create volume', { Name: 'copy' });
    await ui.finished('Create copy');
    const [download] = await Promise.all([t.page.waitForEvent('download'), ui.choose('Download', 'copy')]);
    assert((await readFile(await download.path())).equals(Buffer.concat([DISK], 4 << 20)));
  });

  await t.step('attach, detach and delete volumes', async () => {
    await ui.act('Attach', 'data', 'Attach', { VM: 'web' });
    await ui.finished('Attach data');
    assert.equal((await show('data')).vm, 'web');
    await ui.look('/projects/default/volumes', '/projects/default/volumes/data');
    await ui.create('Detach');
    await ui.finished('Detach data');
    await ui.act('Delete', undefined, 'Delete volume', { confirm: 'data' });
    await ui.finished('Delete data');
    await ui.act('Delete', 'copy', 'Delete volume', { confirm: 'copy' });
    await ui.act('Delete', 'snap', 'Delete snapshot', { confirm: 'snap' });
    await ui.finished('Delete snap');
    for (const name of ['data', 'snap']) await assert.rejects(show(name));
  });
}

async function placementGroups(t, ui) {
  await t.step('create and delete a placement group', async () => {
    await t.open('/projects/default/placement-groups');
    await ui.create('Create group', { Name: 'spread', Strict: true });
    await ui.row(/spread.*anti-affinity.*required/).waitFor();
    await ui.look();
    await ui.act('Delete', 'spread', 'Delete group');
    await ui.shows('No placement groups');
  });
}
