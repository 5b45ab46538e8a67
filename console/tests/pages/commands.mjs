// The command and the Terraform block of every form that the test submits must be real.
import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { mkdtemp, symlink, writeFile } from 'node:fs/promises';
import { join } from 'node:path'; import { hasTerraform, workspace } from '../terraform.mjs';

const shown = { cli: new Set(), terraform: new Set() };

export async function setup({ page }) {
  await page.exposeFunction('recordEquivalent', (kind, text) => void shown[kind].add(text));
  await page.addInitScript(() => {
    const record = ({ target }) => {
      for (const pre of target.querySelectorAll('pre[data-equivalent]')) {
        void window.recordEquivalent(pre.dataset.equivalent, pre.textContent);
      }
    };
    document.addEventListener('submit', record, true);
  });
}

export async function finish(t) {
  await checkCli(t);
  if (hasTerraform) await checkTerraform(t);
}

export async function checkCli(t) {
  await t.step(`the CLI parses the ${shown.cli.size} commands that forms showed`, async () => {
    // Without a context or a cluster, a command that is parsed can do nothing but fail.
    const home = await mkdtemp(join(t.scratch, 'commands-'));
    await symlink(t.hearthPath, join(home, 'hearth'));
    const env = { PATH: home, HOME: home, HEARTH_CONFIG: join(home, 'none.toml'), HEARTH_DATA_DIR: join(home, 'none') };
    await writeFile(join(home, 'value.bin'), '');
    const usageError = (command) => {
      const { stderr } = spawnSync('/bin/sh', ['-c', command], { cwd: home, env, input: '', encoding: 'utf8' });
      return /^error: /m.test(stderr) && !stderr.includes("try '--help'") ? [] : [`${command}\n${stderr}`];
    };
    for (const wrong of ['hearth volume create a --sise 1GiB', 'hearth volume attach a', "hearth volume show 'a"]) {
      assert.equal(usageError(wrong).length, 1, wrong);
    }
    assert(shown.cli.size > 0);
    assert.deepEqual([...shown.cli].flatMap(usageError), []);
  });
}

async function checkTerraform(t) {
  await t.step(`the provider has the attributes of the ${shown.terraform.size} Terraform blocks`, async () => {
    assert(shown.terraform.size > 0);
    const unknown = [];
    const tofu = await workspace(await mkdtemp(join(t.scratch, 'tofu-')), '');
const [{ resource_schemas }] = Object.values(JSON.parse(await tofu('providers', 'schema', '-json')).provider_schemas);
for (const block of [...shown.terraform].flatMap((text) => text.split(/^(?=resource )/m))) {
      const [, type] = /^resource "hearth_(\w+)"/.exec(block);
      const { attributes } = resource_schemas[`hearth_${type}`].block;
      for (const [, attribute] of block.matchAll(/^ {2}(\w+) += /gm)) {
        if (!attributes[attribute]) unknown.push(`hearth_${type}.${attribute}`);
      }
    }
    assert.deepEqual(unknown, []);
  });
}
