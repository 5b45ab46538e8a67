// Foreign servers that some forms connect to. The test's network namespace has their ports to itself.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { connect } from 'node:net';

/** Makes server.key and server.crt for 127.0.0.1, and ca.crt. */
export const MAKE_CERTIFICATE = `new='openssl req -x509 -noenc -days 2 -newkey ec -pkeyopt ec_paramgen_curve:P-256'
$new -subj /CN=ca -keyout ca.key -out ca.crt
$new -subj /CN=server -keyout server.key -out server.crt -CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE`;

/** Starts a program, waits until it listens on loopback, and returns a function that stops it. */
export async function serve(t, port, program, ...args) {
  const child = spawn(program, args, { cwd: t.scratch, stdio: 'ignore' });
  for (;;) {
    const socket = connect(port, '127.0.0.1');
    const listens = await once(socket, 'connect').then(() => true, () => false);
    socket.destroy();
    if (listens) return () => child.kill();
    assert.equal(child.exitCode, null, `${program} has exited`);
    await t.page.waitForTimeout(100);
  }
}
