// Runs the scenario that the argument names.
import { acceptance } from './acceptance.mjs';
import { start } from './harness.mjs';
import { machines } from './machines.mjs';
import { scale } from './scale.mjs';

const t = await start();
try {
  await { acceptance, machines, scale }[process.argv[2] ?? 'acceptance'](t);
} finally {
  await t.close();
}
