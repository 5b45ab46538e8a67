// The console can do all that the API can. This needs neither a cluster nor a browser.
import assert from 'node:assert/strict';
import { readdirSync, readFileSync } from 'node:fs';
import { test } from 'node:test';
import { CASES, NOT_COMPARED } from './equivalence/cases.mjs';
import { BY_URL, EXEMPT, INSTEAD, UNCONDITIONAL } from './exemptions.mjs';
import { calls, docsPages, formIds, keysIn, urls } from './source.mjs';

const directory = new URL('../../openapi/', import.meta.url);
const documents = Object.fromEntries(
  readdirSync(directory).map((file) => [
    file.replace('.json', ''),
    JSON.parse(readFileSync(new URL(file, directory), 'utf8')),
  ]),
);
const operations = Object.entries(documents).flatMap(([service, { paths }]) =>
  Object.entries(paths).flatMap(([path, methods]) =>
    Object.keys(methods).map((method) => `${service} ${method.toUpperCase()} ${path}`),
  ),
);
const reached = new Set([...calls.map(({ operation }) => operation), ...Object.keys(BY_URL)]);
const matches = (pattern, text) =>
  new RegExp(`^${pattern.replace(/[.{}]/g, '\\$&').replaceAll('*', '.*')}$`).test(text);

/** Asserts that `missing` and the patterns that excuse it correspond exactly. */
function assertExcused(missing, patterns) {
  const unexcused = missing.filter((one) => !patterns.some((pattern) => matches(pattern, one)));
  const obsolete = patterns.filter((pattern) => !missing.some((one) => matches(pattern, one)));
  assert.deepEqual({ unexcused, obsolete }, { unexcused: [], obsolete: [] });
}

test('each operation is reachable, or exempt with a reason', (t) => {
  const missing = operations.filter((operation) => !reached.has(operation));
  assertExcused(missing, [...Object.keys(INSTEAD), ...Object.values(EXEMPT).flat()]);
  assert.deepEqual(
    [...reached].filter((operation) => !operations.includes(operation)),
    [],
  );
  assert.deepEqual(
    Object.values(INSTEAD).filter((other) => !reached.has(other)),
    [],
  );
  for (const [operation, id] of Object.entries(BY_URL)) {
    assert(
      urls.some((url) => url.id === id && matches(url.path, operation.split(' ')[2])),
      `${id} does not use ${operation}`,
    );
  }
  const replaced = Object.keys(INSTEAD).length;
  t.diagnostic(
    `${operations.length} operations: ${reached.size} called, ${replaced} through another, ${missing.length - replaced} exempt`,
  );
});

const BINARY = { user_data_base64: 'another encoding of `user_data`' };
const NIC_CARDS = { nic_devices: 'the forms of each NIC set its entry' };
/** For each request: the declarations that fill it in, and the fields that they leave out, with the reason. */
const VM_REQUESTS = [
  ['VmCreate', ['createRequest', 'NODE_REQUIREMENTS'], BINARY],
  [
    'VmUpdate',
    ['EditDialog', 'DiskOptionsDialog'],
    {
      ...BINARY,
      data_disks: 'the Disks tab adds, grows and detaches each volume',
    },
  ],
  ['VmSettings', ['HARDWARE', 'STARTUP', 'createRequest'], NIC_CARDS],
  ['VmSettings', ['HARDWARE', 'STARTUP', 'EditDialog'], NIC_CARDS],
  ['DiskOptions', ['DISK_OPTIONS'], { bus: 'the hardware form has the buses of all disks' }],
  ['NicCreate', ['AddNic', 'changes', 'FILTERING', 'CARD']],
  ['NicUpdate', ['EditNic', 'changes', 'FILTERING', 'CARD']],
];

test('each setting of a VM is in its forms', () => {
  for (const [schema, declarations, exempt = {}] of VM_REQUESTS) {
    const { properties, allOf = [{ properties }] } = documents.plasmavmc.components.schemas[schema];
    const offered = keysIn(declarations.map((name) => `vms/${name}`));
    assertExcused(
      allOf.flatMap((part) => Object.keys(part.properties)).filter((field) => !offered.includes(field)),
      Object.keys(exempt),
    );
  }
});

test('each edit sends its precondition', () => {
  const blind = calls.filter(
    ({ method, options }) => ['PUT', 'PATCH'].includes(method) && !/headers: ifMatch\(|'If-Match'/.test(options),
  );
  assertExcused(
    blind.map(({ id }) => id),
    Object.values(UNCONDITIONAL).flat(),
  );
});

test('each form is compared with its command and its Terraform block', (t) => {
  const compared = new Set(
    Object.values(CASES)
      .flat()
      .map(({ form }) => form),
  );
  assert.deepEqual(
    [...compared].filter((id) => !formIds.has(id)),
    [],
  );
  assertExcused(
    [...formIds].filter((id) => !compared.has(id)),
    Object.values(NOT_COMPARED).flat(),
  );
  t.diagnostic(`${formIds.size} forms: ${compared.size} compared`);
});

test('each link to the documentation leads to a page and a heading', () => {
  assert(docsPages.length > 0);
  for (const link of docsPages) {
    const [page, anchor] = link.split('#');
    const text = readFileSync(new URL(`../../docs/${page}.md`, import.meta.url), 'utf8');
    const headings = text.toLowerCase().replace(/[^\w\n #-]/g, '');
    assert(!anchor || new RegExp(`^#+ ${anchor.replaceAll('-', '[ -]')}$`, 'm').test(headings), link);
  }
});
