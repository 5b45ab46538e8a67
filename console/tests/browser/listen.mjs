// Runs in the browser's network namespace. Sends its parent each connection to HOST PORT..., and exits with the parent.
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:net';

const [host, ...ports] = process.argv.slice(2);
process.on('disconnect', () => process.exit());
execFileSync('ip', ['link', 'set', 'lo', 'up']);
execFileSync('ip', ['address', 'replace', host, 'dev', 'lo']);
for (const port of ports.map(Number)) {
  const server = createServer({ pauseOnConnect: true }, (socket) => process.send({ port }, socket));
  await once(server.listen(port, host), 'listening');
}
process.send('ready');
