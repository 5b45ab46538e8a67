// These need a cluster with an address, so machines.mjs runs them.
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { MAKE_CERTIFICATE, serve } from './servers.mjs';

const MAC = '52-54-00-00-00-08';
const PORT = 9443;

export async function prepare(t, shell) {
  const system = { power: 'Off', resets: ['On', 'ForceOff'], boot: { BootSourceOverrideEnabled: 'Disabled', BootSourceOverrideTarget: 'None' }, boots: [] };
  const state = { username: 'root', password: 'secret', systems: { 1: system }, sessions: {}, max_sessions: 100, basic: true, failed_logins: 0, requests: [] };
  writeFileSync(join(t.scratch, 'bmc.json'), JSON.stringify(state));
  await shell(MAKE_CERTIFICATE);
  const mock = fileURLToPath(new URL('../../../tests/functional/bmc/mock.py', import.meta.url));
  return serve(t, PORT, 'python3', mock, PORT, 'server.crt', 'server.key', 'bmc.json');
}

const bmc = { form: 'metal/editBmc', page: '/metal?tab=bmcs', read: `/v1/bmcs/${MAC}`, before: `echo secret | hearth metal bmc add ${MAC} --address 127.0.0.1:${PORT} --username root --password-stdin --ca-file ../ca.crt`, after: `hearth metal bmc delete ${MAC}` };

export const cases = [
  { ...bmc, before: 'cp ../ca.crt .', open: ['Add BMC'], input: 'secret', fields: (t) => ({ 'Machine’s MAC address': MAC, 'BMC address': `127.0.0.1:${PORT}`, Username: 'root', Password: 'secret', 'CA certificate': readFileSync(join(t.scratch, 'ca.crt'), 'utf8') }) },
  { ...bmc, open: [['Edit', MAC]], fields: { Authentication: 'basic' } },
  { ...bmc, form: 'metal/setNextBoot', open: [['Set next boot', MAC]], fields: { 'Boot from': 'pxe' }, read: `/v1/bmcs/${MAC}/power`, after: `hearth metal boot ${MAC} none; ${bmc.after}` },
  { form: 'nodes/AddNode', page: '/nodes', open: ['Add node'], fields: { Name: 'spare', Compute: true }, read: '/v1/machines/spare', varies: ['expires_s', 'since_s'], after: 'hearth node remove spare' },
];
