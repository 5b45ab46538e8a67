// The forms of OS rollouts. The nodes only appear to have system slots, so the server refuses each request after it has
// accepted its fields and files. tests/functional/machines/os_rollout.rs tests the rollout itself.
import assert from 'node:assert/strict';
import { mkdtemp, readdir, readFile, writeFile } from 'node:fs/promises';
import { join } from 'node:path';

const RUNNING = '00000000000000bb';
const PREVIOUS = '00000000000000aa';
const SUBMIT = 'Drain and reboot';
const RESTART = 'Restart VMs that cannot migrate';

export async function osUpdates(t, ui) {
  const directory = await mkdtemp(join(t.scratch, 'os-'));
  const files = async () => ({ 'Image files': (await readdir(directory)).map((name) => join(directory, name)) });
  for (const name of ['kernel', 'initrd', 'system.tar.gz']) await writeFile(join(directory, name), name);
  const os = { running: RUNNING, spare: PREVIOUS, previous: PREVIOUS, activity: 'idle', kernel: '6.1.0', packages: {} };
  await t.page.route('**/v1/machines/*/os', (route) => route.fulfill({ json: os }));
  const requests = [];
  await t.page.route('**/v1/rollout', (route) => {
    if (route.request().method() === 'POST') requests.push(route.request().postDataJSON());
    return route.fallback();
  });

  await t.step('an OS update refuses an unsigned or changed image', async () => {
    await t.page.goto('/console/upgrades');
    await ui.row(RUNNING).nth(1).waitFor();
    await ui.press('Update OS');
    assert.match(await ui.attempt(SUBMIT, await files()), /manifest.json is missing/);
    const sign = () => t.hearth('metal', 'os', 'sign', directory, '--key', join(t.scratch, 'os.key'));
    await sign();
    await writeFile(join(directory, 'initrd'), 'changed');
    assert.match(await ui.attempt(SUBMIT, await files()), /initrd does not match/);
    await sign();
    await ui.fill({ 'Image files': [] });
    assert.deepEqual(requests, []);
  });

  await t.step('it uploads the image, and requests the rollout', async () => {
    assert.match(await ui.attempt(SUBMIT, { ...(await files()), node01: false }), /no bare-metal node/);
    for (const { name, sha256 } of JSON.parse(await readFile(join(directory, 'manifest.json'))).artifacts)
      assert.deepEqual(
        await readFile(join(t.dataDirectory, 'kindling/releases', sha256.slice(0, 16))),
        await readFile(join(directory, name)),
      );
    const { kind, nodes, restart_vms } = requests.pop();
    assert.deepEqual([kind, nodes, restart_vms], ['os_update', ['worker'], false]);
    await ui.press('Cancel');
  });

  await t.step('a rollback names the previous image', async () => {
    await ui.press('Roll back OS');
    assert.match(await ui.attempt(SUBMIT, { [RESTART]: true }), /no bare-metal node/);
    const { kind, target, restart_vms } = requests.pop();
    assert.deepEqual([kind, target, restart_vms], ['os_rollback', PREVIOUS, true]);
    await ui.press('Cancel');
    await t.page.unrouteAll({ behavior: 'wait' });
  });
}
