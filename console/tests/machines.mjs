// Joins, bare metal and upgrades, on a cluster that has an address. A second machine is ready to join it.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdtemp, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { promisify } from 'node:util';
import { compareAll } from './equivalence/compare.mjs';
import { fileOf, forms } from './forms.mjs';
import { MARKUP } from './harness.mjs';
import { osUpdates } from './os.mjs';
import * as commands from './pages/commands.mjs';

const MAC = '52-54-00-00-00-07';

export async function machines(t) {
  await commands.setup(t);
  await t.page.goto('/console/');
  await t.signIn(t.admin);
  await compareAll(t, 'metal');
  await t.page.goto('/console/');
  for (const flows of [tokens, joining, bareMetal, upgrades, osUpdates, removal]) await flows(t, forms(t));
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

function onSecondMachine(script) {
  const { program, args, env } = JSON.parse(process.env.CONSOLE_SECOND_MACHINE);
  return promisify(execFile)(program, [...args, script], { env: { ...process.env, ...Object.fromEntries(env) } });
}

async function joining(t, ui) {
  const card = t.page.getByRole('group', { name: 'worker' });
  await t.step('join a machine with the command that the console shows', async () => {
    await ui.create('Add node', { Name: 'worker', Compute: true }, 'Create token');
    await onSecondMachine(await ui.secret('Run this on the new machine'));
    await ui.row(/worker.*ready/).waitFor();
    await ui.look();
  });

  await t.step('the overview names a machine that falls silent', async () => {
    await t.open('/');
    await card.getByText('ready', { exact: true }).waitFor();
    await ui.shows(/^Healthy/);
    await onSecondMachine('ip link set eth0 down');
    const started = performance.now();
    await card.getByText('not responding', { exact: true }).waitFor();
    console.log(`a silent machine: named after ${((performance.now() - started) / 1000).toFixed(1)} s`);
    await t.screenshot('overview-silent-machine');
    await card.getByText('down', { exact: true }).waitFor();
    await onSecondMachine('ip link set eth0 up');
    await card.getByText('ready', { exact: true }).waitFor();
  });
}

async function removal(t, ui) {
  await t.step('remove a node', async () => {
    await t.open('/nodes');
    await ui.act('Remove node', 'worker', 'Remove node', { confirm: 'worker' });
    await ui.row('worker').waitFor({ state: 'hidden' });
    assert.doesNotMatch(await t.hearth('node', 'list'), /worker/);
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
    // Its disk is in use, so the installer leaves it alone until it is approved.
    assert.match(await call('hello', { ...claim, facts }), /leave/);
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
    await ui.look('/metal?tab=bmcs', '/nodes/worker?tab=host', '/metal', `/metal/${MAC}`);
  });

  await t.step('withdraw the approval and forget the machine', async () => {
    await ui.act('Withdraw approval', undefined, 'Withdraw approval', { confirm: MAC });
    assert.match(await call('hello', { ...claim, facts }), /erase/);
    await ui.act('Forget', undefined, 'Forget machine');
    await ui.shows('No machine has booted');
  });
}

async function upgrades(t, ui) {
  const running = async () => (await t.json('cluster', 'releases')).map(({ releases }) => releases.running);
  const finished = () => t.page.getByRole('heading', { name: 'Last rollout' }).waitFor();
  await t.step('upgrade and roll back', async () => {
    t.page.setDefaultTimeout(600_000);
    await t.open('/upgrades');
    const build = `#!/bin/sh\nexec '${join(dirname(t.hearthPath), 'hearthd')}' "$@"\n`;
    await ui.create('Upgrade', { 'The new hearthd binary': fileOf('hearthd', build) });
    await t.page.getByRole('heading', { name: 'Running rollout' }).waitFor();
    await finished();
    const [release, other] = await running();
    assert.match(release, /^[0-9a-f]{16}$/);
    assert.equal(other, release);
    await ui.row(release).nth(1).waitFor();
    await ui.look();
    await ui.create('Roll back');
    await t.page.getByRole('heading', { name: 'Running rollout' }).waitFor();
    await finished();
    assert.deepEqual(await running(), ['installed', 'installed']);
  });
}
