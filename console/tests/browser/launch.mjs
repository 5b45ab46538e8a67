// Chromium aborts its requests with ERR_NETWORK_CHANGED when an interface or address changes, and a node adds and removes
// taps all the time. So it runs in a network namespace of its own, with the cluster's ports forwarded as by `ssh -L`.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { connect } from 'node:net';
import { join } from 'node:path';
import { chromium } from 'playwright-core';

function forward(client, host, port) {
  const server = connect(port, host);
  for (const [from, to] of [
    [client, server],
    [server, client],
  ]) {
    from.setNoDelay().pipe(to);
    from.on('error', () => to.destroy());
  }
  client.on('close', () => server.destroySoon());
}

/** Starts a browser that can reach `ports` of `host`, and nothing else. */
export async function launch(host, ports) {
  const command = [process.execPath, join(import.meta.dirname, 'listen.mjs'), host, ...ports];
  const listener = spawn('unshare', ['--net', ...command], { stdio: ['ignore', 'inherit', 'inherit', 'ipc'] });
  const [first] = await Promise.race([once(listener, 'message'), once(listener, 'exit')]);
  assert.equal(first, 'ready', 'cannot create a network namespace for the browser');
  listener.on('message', ({ port }, socket) => socket && forward(socket, host, port));
  const browser = await chromium.launch({
    executablePath: join(import.meta.dirname, 'chromium.sh'),
    env: { ...process.env, CONSOLE_NETNS: `/proc/${listener.pid}/ns/net` },
    args: ['--disable-gpu', '--disable-quic', '--ignore-certificate-errors'],
  });
  return browser.on('disconnected', () => listener.kill());
}
