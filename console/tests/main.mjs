// Runs the acceptance test, or with the argument `scale` the test of a long list.
import { acceptance } from './acceptance.mjs';
import { start } from './harness.mjs';
import { scale } from './scale.mjs';

const t = await start();
try {
  await (process.argv[2] === 'scale' ? scale(t) : acceptance(t));
} finally {
  await t.close();
}
