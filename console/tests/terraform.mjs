// A form's Terraform block must describe what its button did: applied to that resource, it changes nothing.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdtemp, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { promisify } from 'node:util';

const PROVIDER = 'terraform {\nrequired_providers {\nhearth = { source = "hearth.internal/hearth/hearth" }\n}\n}';
const IN_PROJECT = ['project', 'name'];

/** The attributes that make each resource's import ID, or the reason why it is not compared. */
const IMPORT_IDS = {
  backup_schedule: IN_PROJECT, bridged_network: ['name'],
  database: ['name'],
  device_mapping: ['name'],
  dns_record: ['zone', 'name', 'type'],
  dns_zone: ['name'],
  floating_ip: IN_PROJECT,
  group: ['name'], image: 'its source is only in the browser',
  ip_pool: ['name'],
  load_balancer: IN_PROJECT,
  network: IN_PROJECT,
  placement_group: IN_PROJECT,
  port_forward: ['project', 'floating_ip', 'protocol', 'port'],
  project: ['name'],
  quota: ['project'],
  role_binding: 'the server chooses its ID',
  security_group: IN_PROJECT,
  service_account: IN_PROJECT, user: ['name'], vm: 'the API does not return its keys and user data', vm_nic: ['project', 'vm', 'index'], vm_replication: ['project', 'vm'],
  volume: IN_PROJECT,
  volume_attachment: ['project', 'volume'],
};

const typeOf = (block) => /^resource "hearth_(\w+)"/.exec(block)[1];

/** The `import` block for the resource of `block`. */
export function importOf(block) {
const [, type, label] = /^resource "hearth_(\w+)" "([^"]+)"/.exec(block);
const attribute = (name) => new RegExp(`^ {2}${name} += "?([^"\\n]*)`, 'm').exec(block)?.[1];
const id = (type === 'vm' ? IN_PROJECT : IMPORT_IDS[type]).map(attribute).join('/') + (attribute('visibility') === 'private' ? `@${attribute('project')}` : '');
return `import {\nto = hearth_${type}.${label}\nid = "${id}"\n}\n`;
}

/** Without OpenTofu or Go, the Rust test has reported a skip. */
export const hasTerraform = !!process.env.CONSOLE_TERRAFORM_MIRROR;

/** Initializes a directory with a configuration, and returns a function that runs OpenTofu there. */
export async function workspace(cwd, configuration) {
const tofu = async (...words) => (await promisify(execFile)('tofu', words, { cwd })).stdout;
await writeFile(join(cwd, 'main.tf'), `${PROVIDER}\n${configuration}\n`);
await tofu('init', `-plugin-dir=${process.env.CONSOLE_TERRAFORM_MIRROR}`);
return tofu;
}

/** Imports the resource with OpenTofu and applies the block. Returns a finding if the resource then reads differently. */
export async function differences(t, block) {
const parts = IMPORT_IDS[typeOf(block)];
assert(parts, `add hearth_${typeOf(block)} to IMPORT_IDS`);
if (!hasTerraform || typeof parts === 'string') return [];
const tofu = await workspace(await mkdtemp(join(t.scratch, 'tofu-')), `${block}\n${importOf(block)}`);
const plan = async () => {
    await tofu('plan', '-input=false', '-out=plan');
    return JSON.parse(await tofu('show', '-json', 'plan')).resource_changes[0].change;
  };
  const { actions, before } = await plan();
  if (actions[0] === 'no-op') return [];
  if (actions[0] !== 'update') return [`${block}\nreplaces ${JSON.stringify(before)}`];
  // The update may only record another spelling. Its state goes elsewhere, so that the next plan imports again.
  await tofu('apply', '-state-out=applied.tfstate', 'plan');
  const [old, now] = [before, (await plan()).before].map((resource) => JSON.stringify(resource));
  return old === now ? [] : [`${block}\nchanges ${old}\nto ${now}`];
}
