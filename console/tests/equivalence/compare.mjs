// A form's button, its command and its Terraform block each act on the same starting state, and must leave the same resource.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdtemp, writeFile } from 'node:fs/promises';
import { delimiter, dirname, join } from 'node:path';
import { promisify } from 'node:util';
import { forms } from '../forms.mjs';
import { hasTerraform, importOf, workspace } from '../terraform.mjs';
import { CASES, FIXTURES } from './cases.mjs';
import { withDataDisk as creation } from './compute.mjs';

/** Fields that differ between any two creations. A case adds its own as `varies`. */
const VARYING = /^(id|etag|operation|epoch|serial|(observed_)?generation|(created|deleted)_ms)$|_at$/;
const UUID = /[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}/g;
const SETTLE_POLLS = 1800;
/** A group can take longer than a sign-in stays recent. */
const SIGN_IN_EVERY_MS = 5 * 60_000;

export async function shell(t, script, { cwd = t.scratch, input = '' } = {}) {
  const env = { ...process.env, PATH: dirname(t.hearthPath) + delimiter + process.env.PATH };
  const running = promisify(execFile)('sh', ['-ec', script], { cwd, env });
  running.child.stdin.on('error', () => {}).end(input);
  return (await running).stdout;
}

/** Waits until all operations have ended. */
async function settle(t) {
  for (let polls = 0; ; polls++) {
    const newest = async (scope) =>
      (await (await t.page.request.get(`${scope}/operations?newest_first=true&limit=20`)).json()).items;
    const items = [...(await newest('/v1/projects/default')), ...(await newest('/v1'))];
    const active = items.filter(({ state }) => state === 'pending' || state === 'running');
    if (active.length === 0) return;
    assert(polls < SETTLE_POLLS, JSON.stringify(active));
    await t.page.waitForTimeout(100);
  }
}

async function readState(t, { read, varies = [] }) {
  await settle(t);
  const keep = (key, value) => (VARYING.test(key) || varies.includes(key) ? undefined : value);
  return Promise.all(
    [read].flat().map(async (path) => {
      const response = await t.page.request.get(path);
      if (response.status() === 404) return null;
      assert(response.ok(), `${path}: ${await response.text()}`);
      if (!response.headers()['content-type'].includes('json')) return (await response.body()).toString('base64');
      return JSON.parse((await response.text()).replace(UUID, 'ID'), keep);
    }),
  );
}

/** Opens and fills in the form, and returns what it shows. */
async function fillIn(t, { page, open = [], fields = {}, isPage }) {
  const ui = forms(t);
  const scope = isPage ? t.page.getByRole('main') : ui.dialog;
  await t.page.goto(`/console${page}`);
  for (const step of open) await (Array.isArray(step) ? ui.choose(...step) : ui.press(step));
  await ui.fill(typeof fields === 'function' ? fields(t) : fields, scope);
  const cli = await scope.locator('[data-equivalent=cli]').textContent();
  const [terraform] = await scope.locator('[data-equivalent=terraform]').allTextContents();
  return { cli, terraform };
}

async function pressButton(t, { isPage }) {
  const ui = forms(t);
  if (!isPage) return assert.equal(await ui.attempt(await ui.dialog.locator('[type=submit]').innerText()), undefined);
  await t.page.locator('[type=submit]').click();
  await t.page.locator('.page-header .badge, form [role=alert]').waitFor();
  assert.deepEqual(await t.page.locator('form [role=alert]').allTextContents(), []);
}

async function apply(cwd, block, { imports }) {
  const tofu = await workspace(cwd, `${block}\n${imports ? importOf(block) : ''}`);
  assert.match(
    await tofu('apply', '-auto-approve', '-no-color'),
    imports ? / 0 added, \d+ changed, 0 destroyed/ : / 0 destroyed/,
    block,
  );
}

/**
 * Runs one case. `before` makes the starting state and `after` removes the result; both are shell scripts. `open` lists
 * buttons and `[item, row]` of menus. `files` and `input` are what the command reads. With `imports` the block describes
 * an existing resource, and with `hasId` the command names something that `before` makes anew each time.
 */
export async function compare(t, example) {
  const { before = '', after = '', files = {}, fields = {}, input, hasId } = example;
  const cwd = await mkdtemp(join(t.scratch, 'form-'));
  const uploads = Object.values(fields)
    .flat()
    .filter((value) => value.buffer)
    .map(({ name, buffer }) => [name, buffer]);
  for (const [name, contents] of [...Object.entries(files), ...uploads]) await writeFile(join(cwd, name), contents);
  async function outcome(act) {
    await shell(t, before, { cwd });
    const start = await readState(t, example);
    await act();
    const end = await readState(t, example);
    await shell(t, after, { cwd });
    await settle(t);
    assert.notDeepEqual(end, start, 'nothing has changed');
    return end;
  }
  let shown;
  const expected = await outcome(async () => {
    shown = await fillIn(t, example);
    await pressButton(t, example);
  });
  const ofCommand = await outcome(async () => shell(t, (hasId ? await fillIn(t, example) : shown).cli, { cwd, input }));
  assert.deepEqual({ [shown.cli]: ofCommand }, { [shown.cli]: expected });
  if (!shown.terraform || !hasTerraform) return;
  const ofBlock = await outcome(() => apply(cwd, shown.terraform, example));
  assert.deepEqual({ [shown.terraform]: ofBlock }, { [shown.terraform]: expected });
}

export async function compareAll(t, group) {
  const stop = await FIXTURES[group]?.(t, (script) => shell(t, script));
  try {
    let signedIn = performance.now();
    for (const example of CASES[group]) {
      if (performance.now() - signedIn > SIGN_IN_EVERY_MS) {
        await t.signInAgain();
        signedIn = performance.now();
      }
      await t.step(`${example.form} does what it shows`, () => compare(t, example));
    }
  } finally {
    await stop?.();
  }
}

/** An import hides what an edit's block does to a VM that Terraform itself has created. */
export async function editManagedVm(t) {
  const cwd = await mkdtemp(join(t.scratch, 'form-'));
  await apply(
    cwd,
    (await fillIn(t, { ...creation, fields: { ...creation.fields, 'User data': '#cloud-config\n' } })).terraform,
    {},
  );
  const edit = await fillIn(t, { page: '/projects/default/vms/one', open: ['Edit'], fields: { vCPUs: '2' } });
  const tofu = await workspace(cwd, edit.terraform);
  await tofu('plan', '-out=plan');
  const { actions, after } = JSON.parse(await tofu('show', '-json', 'plan')).resource_changes[0].change;
  assert.deepEqual([actions, after.vcpus, after.user_data], [['update'], 2, '#cloud-config\n']);
  await shell(t, creation.after);
}

export async function equivalence(t) {
  for (const group of ['compute', 'network', 'dns', 'identity', 'system']) {
    await t.signInAgain();
    await compareAll(t, group);
  }
}
