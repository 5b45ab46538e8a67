// OS rollouts. The nodes' system slots are simulated, because booting real ones is slow (tests/functional/os_update).
// Uploads, maintenance and VMs are real.
import assert from 'node:assert/strict';
import { mkdtemp, readdir, readFile, writeFile } from 'node:fs/promises';
import { join } from 'node:path';

const OLD = '00000000000000aa';
const SUBMIT = 'Drain and reboot';
const RESTART = 'Restart VMs that cannot migrate';

/** Answers for the slots of all nodes, and records each step in `steps`. */
async function simulateSlots(t) {
  const slots = { steps: [], failure: undefined };
  const nodes = {};
  await t.page.route('**/v1/machines/*/os', async (route) => {
    const node = route.request().url().split('/').at(-2);
    const os = (nodes[node] ??= { running: OLD, activity: 'idle', kernel: '6.1.0', packages: {} });
    const { stage, boot } = route.request().postDataJSON() ?? {};
    if (stage) {
      slots.steps.push(`stage ${node}`);
      os.spare = JSON.parse(stage.manifest).artifacts.at(-1).sha256.slice(0, 16);
      return route.fulfill({ status: 202, headers: { 'content-length': '0' } });
    }
    if (!boot) return route.fulfill({ json: os });
    slots.steps.push(`boot ${(await t.json('node', 'show', node)).draining ? 'drained' : 'busy'} ${node}`);
    os.failure = slots.failure;
    if (os.failure) return route.fulfill({ status: 202, headers: { 'content-length': '0' } });
    Object.assign(os, { running: boot.image, spare: os.running, previous: os.running });
    // The response is lost in the reboot.
    return route.abort();
  });
  return slots;
}

export async function osUpdates(t, ui) {
  const directory = await mkdtemp(join(t.scratch, 'os-'));
  const files = async () => ({ 'Image files': (await readdir(directory)).map((name) => join(directory, name)) });
  for (const name of ['kernel', 'initrd', 'system.tar.gz']) await writeFile(join(directory, name), name);
  const slots = await simulateSlots(t);
  async function assertSteps(...expected) {
    assert.deepEqual(slots.steps.splice(0), expected);
    assert.deepEqual(
      (await t.json('node', 'list')).map(({ schedulable }) => schedulable),
      [true, true],
    );
  }

  await t.step('an OS update refuses an unsigned or changed image', async () => {
    await t.page.goto('/console/upgrades');
    await ui.row(OLD).nth(1).waitFor();
    await ui.press('Update OS');
    assert.match(await ui.attempt(SUBMIT, await files()), /manifest.json is missing/);
    const sign = () => t.hearth('metal', 'os', 'sign', directory, '--key', join(t.scratch, 'os.key'));
    await sign();
    await writeFile(join(directory, 'initrd'), 'changed');
    assert.match(await ui.attempt(SUBMIT, await files()), /initrd does not match/);
    await sign();
    await ui.fill({ 'Image files': [] });
    await assertSteps();
  });

  await t.step('it reboots nothing at the cost of the quorum or of a VM', async () => {
    assert.match(await ui.attempt(SUBMIT, await files()), /no quorum/);
    for (const { name, sha256 } of JSON.parse(await readFile(join(directory, 'manifest.json'))).artifacts)
      assert.deepEqual(
        await readFile(join(t.dataDirectory, 'kindling/releases', sha256.slice(0, 16))),
        await readFile(join(directory, name)),
      );
    await t.hearth('node', 'label', 'worker', 'only=here');
    await t.hearth(...'vm create pinned --image tiny --node-label only=here --wait'.split(' '));
    assert.match(await ui.attempt(SUBMIT, { node01: false }), /cannot leave it \(default\/pinned/);
    await assertSteps('stage node01', 'stage worker');
  });

  await t.step('a node that falls back stops it; it resumes, and rolls back in reverse', async () => {
    slots.failure = 'the image did not boot';
    assert.match(await ui.attempt(SUBMIT, { node01: true, [RESTART]: true }), /node01 fell back.*did not boot/);
    await assertSteps('boot drained node01');
    slots.failure = undefined;
    await ui.submit(SUBMIT);
    await assertSteps('boot drained node01', 'boot drained worker');
    await ui.look();
    await ui.create('Roll back OS', { [RESTART]: true }, SUBMIT);
    await assertSteps('boot drained worker', 'boot drained node01');
    await t.hearth('vm', 'delete', 'pinned', '--purge', '--wait');
    await t.page.unrouteAll({ behavior: 'wait' });
  });
}
