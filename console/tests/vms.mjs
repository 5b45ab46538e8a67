// The life of a VM, from the upload of its image to its deletion.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readdir, readFile } from 'node:fs/promises';
import { join } from 'node:path';
import { MARKUP, succeeded } from './harness.mjs';

const LIST = '/projects/default/vms';
const WEB = `${LIST}/web`;
const TABS = ['metrics', 'console', 'screen', 'disks', 'nics', 'snapshots', 'backups', 'operations'];
/** Text that a shell, HCL or a browser would interpret. */
const LABEL = `${MARKUP} it's $(id) \${x} \\`;

export const sweep = ['/', LIST, '/projects/default/new-vm', WEB, ...TABS.map((tab) => `${WEB}?tab=${tab}`)];

const button = (scope, name) => scope.getByRole('button', { name, exact: true });
const waitForState = (page, state) => page.locator('.page-header .badge', { hasText: state }).waitFor();

/** Submits the open dialog and waits for the toast of its operation. */
async function submit(page, label, toast) {
  await button(page.getByRole('dialog'), label).click();
  await succeeded(page, toast);
}

async function choose(page, menu, item) {
  await button(page, menu).click();
  await page.getByRole('menuitem', { name: item, exact: true }).click();
}

export async function create(t) {
  const { page } = t;
  await t.step('upload an image', async () => {
    await t.open('/projects/default/images');
    await button(page, 'Add image').click();
    const dialog = page.getByRole('dialog');
    await dialog.getByLabel('File', { exact: true }).setInputFiles(t.imageFile);
    await dialog.getByLabel('Name', { exact: true }).fill('uploaded');
    await button(dialog, 'Import image').click();
    await dialog.waitFor({ state: 'hidden' });
    await page.getByRole('row', { name: /uploaded/ }).waitFor();
  });

  await t.step('an unplaceable VM is explained node by node', async () => {
    await page.keyboard.press('Control+k');
    await page.getByRole('combobox', { name: /^Search pages/ }).fill('create vm');
    await page.keyboard.press('Enter');
    await page.getByLabel('Memory (MiB)').fill('1000000');
    await page.getByText('Cannot be placed').waitFor();
    for (const node of ['node01', 'node02']) {
      assert.match(await page.getByRole('listitem').filter({ hasText: node }).innerText(), /memory/i);
    }
  });

  await t.step('create a VM', async () => {
    await page.getByLabel('Name', { exact: true }).fill('web');
    await page.getByLabel('Image', { exact: true }).selectOption('uploaded');
    await page.getByLabel('Memory (MiB)').fill('256');
    await button(page, 'Add label').click();
    await page.getByLabel('Key 1').fill('note');
    await page.getByLabel('Value 1').fill(LABEL);
    const command = await page.locator('[data-equivalent=cli]').textContent();
    const words = execFileSync('sh', ['-c', `printf '%s\\n' ${command}`], { encoding: 'utf8' }).split('\n');
    assert(words.includes(`note=${LABEL}`), command);
    assert((await page.locator('[data-equivalent=terraform]').textContent()).includes('$(id) $${x} \\\\"'));
    await button(page, 'Create VM').click();
    await waitForState(page, 'running');
    await page.getByText(`note=${LABEL}`).waitFor();
    const vm = await t.json('vm', 'show', 'web');
    assert.deepEqual([vm.image, vm.memory_bytes, vm.labels], ['uploaded', 256 << 20, { note: LABEL }]);
  });
}

export async function use(t) {
  const { page } = t;
  await t.step('type in the serial console', async () => {
    await button(page, 'Open console').click();
    const screen = page.locator('.xterm-rows');
    await screen.getByText('login:').first().waitFor({ timeout: 240_000 });
    await page.keyboard.type('root\n');
    await screen.getByText(/#\s*$/).first().waitFor();
    await page.keyboard.type('echo $((6 * 7))-typed\n');
    await screen.getByText('42-typed').waitFor();
    await page.keyboard.press('Control+]');
    assert.equal(await page.evaluate(() => document.activeElement.tagName), 'BUTTON');
  });

  await t.step('see the screen', async () => {
    await page.getByRole('link', { name: 'Screen' }).click();
    await page.waitForFunction(() => {
      const canvas = document.querySelector('.viewer canvas');
      return canvas?.width > 300 && canvas.getContext('2d').getImageData(0, 0, 1, 1).data[3] === 255;
    });
  });

  await t.step('take a snapshot', async () => {
    await page.getByRole('link', { name: 'Snapshots' }).click();
    await button(page, 'Take snapshot').click();
    await page.getByLabel('Name', { exact: true }).fill('first');
    await page.getByLabel('Description').fill(MARKUP);
    assert.deepEqual(await t.axe(), []);
    await submit(page, 'Take snapshot', 'Snapshot web');
    await page
      .getByRole('row', { name: /first.*ready/ })
      .getByText(MARKUP)
      .waitFor();
    assert.equal((await t.json('vm', 'snapshot', 'show', 'web', 'first')).state, 'ready');
  });

  await t.step('edit the VM', async () => {
    await button(page, 'Edit').click();
    await button(page, 'Add label').click();
    await page.getByLabel('Key 2').fill('tier');
    await page.getByLabel('Value 2').fill('front');
    await submit(page, 'Save', 'Update web');
    assert.deepEqual((await t.json('vm', 'show', 'web')).labels, { note: LABEL, tier: 'front' });
  });

  if (t.full) await dayTwo(t);
}

async function dayTwo(t) {
  const { page } = t;
  const show = () => t.json('vm', 'show', 'web');
  await t.step('migrate the VM', async () => {
    const { node } = await show();
    await choose(page, 'More actions', 'Migrate');
    await submit(page, 'Migrate', 'Migrate web');
    assert.notEqual((await show()).node, node);
  });

  await t.step('attach and detach a volume', async () => {
    await t.hearth('volume', 'create', 'web-data', '--size', '16MiB', '--node', (await show()).node, '--wait');
    await t.open(`${WEB}?tab=disks`);
    await button(page, 'Attach volume').click();
    await page.getByLabel('Volume', { exact: true }).selectOption('web-data');
    await submit(page, 'Attach', 'Attach web-data');
    assert.deepEqual((await show()).volumes, ['web-data']);
    await choose(page, 'Actions for web-data', 'Detach');
    await submit(page, 'Detach', 'Detach web-data');
    assert.deepEqual((await show()).volumes ?? [], []);
  });

  await t.step('add a disk and move it', async () => {
    await button(page, 'Add disk').click();
    await page.getByRole('dialog').getByLabel('Name', { exact: true }).fill('web-log');
    await page.getByRole('dialog').getByLabel('Size', { exact: true }).fill('1');
    await submit(page, 'Add disk', 'Attach web-log to web');
    await choose(page, 'Actions for web-log', 'Move');
    await page.getByLabel('Storage class').selectOption('shared');
    await submit(page, 'Move', 'Move web-log');
    const moved = await t.json('volume', 'show', 'web-log');
    assert.deepEqual([moved.class, moved.vm], ['shared', 'web']);
    await t.hearth('volume', 'detach', 'web-log', '--wait');
    await t.hearth('volume', 'delete', 'web-log', '--purge', '--wait');
  });

  await t.step('replicate the VM', async () => {
    await button(page, 'Set up replication').click();
    await submit(page, 'Save', 'Replicate web');
    await page.getByText(/iB in [\d.]+ s$/).waitFor();
    await t.screenshot('vm-replication');
    const { node } = (await show()).replication;
    await choose(page, `Actions for replica on ${node}`, 'Delete');
    await submit(page, 'Delete replica', 'Stop replicating web');
    assert.equal((await show()).replication, undefined);
    await t.open(`/nodes/${node}?tab=storage`);
    await page.getByText(`agent-${node}`).waitFor();
  });

  await t.step('add, change and remove a NIC', async () => {
    await t.hearth('network', 'create', 'web-back', '--subnet', '10.99.0.0/24');
    await t.open(`${WEB}?tab=nics`);
    await button(page, 'Add NIC').click();
    await page.getByRole('combobox', { name: 'Network' }).selectOption('web-back');
    await submit(page, 'Add NIC', 'Add a NIC');
    await choose(page, 'Actions for NIC 1', 'Edit');
    await page.getByLabel('Inbound').fill('50');
    await submit(page, 'Save', 'Update NIC 1');
    assert.equal((await show()).nics[1].ingress_bits_per_second, 50_000_000);
    await choose(page, 'Actions for NIC 1', 'Remove');
    await submit(page, 'Remove NIC', 'Remove NIC 1');
    assert.equal((await show()).nics.length, 1);
  });

  await t.step('draw the graphs', async () => {
    await t.open(`${WEB}?tab=metrics`);
    await page.locator('.graph canvas').nth(3).waitFor();
  });
}

async function qemuOf(id) {
  for (const pid of await readdir('/proc')) {
    const command = await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '');
    if (/^[^\0]*qemu-system/.test(command) && command.includes(id)) return Number(pid);
  }
  assert.fail(`VM ${id} has no QEMU process`);
}

export async function failures(t) {
  const { page } = t;
  await t.step('the overview shows a failure without a reload', async () => {
    await t.open('/');
    await page.getByRole('link', { name: 'web, running' }).waitFor();
    await page
      .getByRole('table', { name: 'busiest VMs' })
      .getByRole('row', { name: /web.*%.*MiB/ })
      .waitFor();
    const { node } = await t.json('vm', 'show', 'web');
    const idle = node === 'node01' ? 'node02' : 'node01';
    const card = page.getByRole('group', { name: idle });
    await card.getByText('ready', { exact: true }).waitFor();
    // Stopped and not killed, because the supervisor restarts a dead agent at once.
    const pid = parseInt(await readFile(join(t.dataDirectory, `run/agent-${idle}.pid`), 'utf8'));
    const started = performance.now();
    const seconds = () => ((performance.now() - started) / 1000).toFixed(1);
    process.kill(pid, 'SIGSTOP');
    try {
      await page.getByRole('region', { name: 'Alerts' }).getByText(`agent-${idle}`).first().waitFor();
      await card.getByText(/^(not responding|.*down)$/).waitFor();
      console.log(`a hung agent: named after ${seconds()} s`);
      await page.getByText('1 of 2 nodes ready').waitFor();
      await t.screenshot('overview-failure');
      const { unresponsive } = await (await page.request.get('/v1/monitoring/liveness')).json();
      assert(unresponsive.some(({ node, process }) => node === idle && process === `agent-${idle}`));
    } finally {
      process.kill(pid, 'SIGCONT');
    }
    await card.getByText('ready', { exact: true }).waitFor();
  });

  await t.step('the overview shows a crashed VM without a reload', async () => {
    await t.hearth('vm', 'update', 'web', '--restart', 'never', '--wait');
    const { id } = await t.json('vm', 'show', 'web');
    const pid = await qemuOf(id);
    const started = performance.now();
    process.kill(pid, 'SIGKILL');
    await page.getByRole('link', { name: 'web, crashed' }).waitFor();
    console.log(`a crashed VM: shown after ${((performance.now() - started) / 1000).toFixed(1)} s`);
    await page.getByRole('region', { name: 'Alerts' }).getByText('VM web has crashed').waitFor();
    await page.getByRole('link', { name: 'web, crashed' }).click();
    await button(page, 'Start').waitFor();
  });
}

export async function remove(t) {
  const { page } = t;
  await t.step('the error of a missing VM stays through a poll', async () => {
    await t.open(`${LIST}/missing`);
    await page.getByText('Not found', { exact: true }).waitFor();
    // A second request shows that a poll has begun. It stays unanswered.
    await new Promise((polled) => page.route('**/vms/missing', polled));
    await page.evaluate(() => new Promise((painted) => window.requestAnimationFrame(() => setTimeout(painted))));
    assert.equal(await page.locator('.skeleton').count(), 0);
    await page.unrouteAll();
  });

  await t.step('a selector matches whole values, and survives Back', async () => {
    await t.open(LIST);
    await page.getByRole('searchbox').fill('tier=fro');
    await page.getByText('No VMs match').waitFor();
    await page.getByRole('searchbox').fill('tier=front');
    await button(page, 'CPU use').click();
    await page.waitForURL(/vms\.q=tier%3Dfront&vms\.sort=-cpu-use/);
    await page.getByRole('link', { name: 'web', exact: true }).click();
    await page.getByRole('heading', { name: 'Details' }).waitFor();
    await page.goBack();
    assert.equal(await page.getByRole('searchbox').inputValue(), 'tier=front');
  });

  await t.step('delete the VM', async () => {
    await choose(page, 'Actions for web', 'Delete');
    const dialog = page.getByRole('dialog');
    await dialog.getByText('1 snapshot: first').waitFor();
    assert(await button(dialog, 'Delete VM').isDisabled());
    await dialog.getByLabel(/to confirm/).fill('web');
    await submit(page, 'Delete VM', 'Delete web');
    await page.getByRole('link', { name: 'web', exact: true }).waitFor({ state: 'hidden' });
    await assert.rejects(t.hearth('vm', 'show', 'web'), /not exist|not found|no VM/i);
  });
}
