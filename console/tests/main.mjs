// Runs the scenario that the argument names.
import assert from 'node:assert/strict';
import { acceptance } from './acceptance.mjs';
import { equivalence } from './equivalence/compare.mjs'; import { start } from './harness.mjs';
import { machines } from './machines.mjs';
import { scale } from './scale.mjs';

const t = await start();
try {
  await { acceptance, equivalence, machines, scale }[process.argv[2] ?? 'acceptance'](t);
  assert.deepEqual(t.findings, []);
} finally {
  await t.close();
}
