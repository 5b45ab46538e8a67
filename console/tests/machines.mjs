// Join tokens, bare metal and upgrades, on a cluster that has an address.
import assert from 'node:assert/strict';
import { mkdtemp, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { fileOf, forms } from './forms.mjs';
import { MARKUP } from './harness.mjs';
import * as commands from './pages/commands.mjs';

const MAC = '52-54-00-00-00-07';

export async function machines(t) {
  await commands.setup(t);
  await t.page.goto('/console/');
  await t.signIn(t.admin);
  for (const flows of [tokens, bareMetal, upgrades]) await flows(t, forms(t));
  await commands.checkCli(t);
}

async function tokens(t, ui) {
  await t.step('create and revoke a join token', async () => {
    await t.open('/nodes');
    await ui.create('Add node', { Name: 'gpu-7', Compute: true }, 'Create token');
    assert.match(await ui.secret('Run this on the new machine'), /^hearth join [\d.]+ --token gpu-7\./);
    await ui.row(/gpu-7.*invited.*compute/).waitFor();
    await ui.act('Revoke token', 'gpu-7', 'Revoke token');
    assert.doesNotMatch(await t.hearth('node', 'machines'), /gpu-7/);
  });
}

async function bareMetal(t, ui) {
  const claim = { machine: MAC, secret: 'the secret of a new machine' };
  const disks = [{ name: 'sda', model: MARKUP, serial: 'S1', size_bytes: 2 ** 39, in_use: true }];
  const facts = { cpus: 32, memory_bytes: 2 ** 37, firmware: 'uefi', model: MARKUP, serial: 'C7', disks };
  /** Makes one of the installer's requests; the installer itself has its own tests. */
  const call = async (path, body) => {
    const init = {
      method: 'POST',
      credentials: 'omit',
      headers: { 'Content-Type': 'application/json' },
      body: JSON.stringify(body),
    };
    return t.page.evaluate(async (args) => (await fetch(...args)).text(), [`/v1/installer/${path}`, init]);
  };

  await t.step('approve a machine and follow its installation', async () => {
    const files = await mkdtemp(join(t.scratch, 'installer-'));
    for (const name of ['kernel', 'initrd', 'system.tar.gz']) await writeFile(join(files, name), name);
    await t.hearth('metal', 'publish', files);
    assert.match(await call('hello', { ...claim, facts }), /wait/);
    await t.open('/metal');
    await ui.row(MARKUP).waitFor();
    await ui.choose('Approve', MAC);
    await ui.shows('All data on the disk sda');
    await ui.submit('Approve and install', { 'Node name': 'node07', confirm: 'sda' });
    const { install } = JSON.parse(await call('hello', { ...claim, facts }));
    assert.deepEqual([install.node, install.disk, install.wipe], ['node07', 'S1', true]);
    for (const [step, outcome, log] of [
      ['disk', 'done', ''],
      ['partition', 'begun', ''],
      ['partition', 'done', MARKUP],
    ]) {
      assert.equal(await call('reports', { claim, step, outcome, log }), '');
    }
    await ui.shows('3 of 8 steps');
    await ui.look('/metal', `/metal/${MAC}`);
  });

  await t.step('withdraw the approval and forget the machine', async () => {
    await ui.act('Withdraw approval', undefined, 'Withdraw approval', { confirm: MAC });
    assert.match(await call('hello', { ...claim, facts }), /erase/);
    await ui.act('Forget', undefined, 'Forget machine');
    await ui.shows('No machine has booted');
  });
}

async function upgrades(t, ui) {
  const running = async () => (await t.json('cluster', 'releases'))[0].releases.running;
  await t.step('upgrade and roll back', async () => {
    t.page.setDefaultTimeout(600_000);
    await t.open('/upgrades');
    const build = `#!/bin/sh\nexec '${join(dirname(t.hearthPath), 'hearthd')}' "$@"\n`;
    await ui.create('Upgrade', { 'The new hearthd binary': fileOf('hearthd', build) });
    const release = await running();
    assert.match(release, /^[0-9a-f]{16}$/);
    await ui.row(release).waitFor();
    await ui.look();
    await ui.create('Roll back');
    assert.equal(await running(), 'installed');
  });
}
