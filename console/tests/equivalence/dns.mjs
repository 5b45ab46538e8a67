import { generateKeyPairSync } from 'node:crypto';
import { writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { fileOf } from '../forms.mjs';
import { serve } from './servers.mjs';

const LIST = '/projects/default/dns';
const API = '/v1/zones/one.test';
const PRIMARY_PORT = 5397;
const ZONE_FILE =
  '$TTL 60\n@ SOA ns.example.net. a.example.net. 9 60 60 600 60\n@ NS ns.example.net.\nwww A 192.0.2.9\n';
const CREATE = 'hearth dns zone create one.test';
const zone = { page: `${LIST}/one.test`, before: CREATE, after: 'hearth dns zone delete one.test --force', read: API };
const creation = {
  ...zone,
  form: 'dns/CreateZone',
  page: LIST,
  before: '',
  open: ['Create zone'],
  varies: ['problem'],
};
const record = { ...zone, form: 'dns/RecordForm', open: ['Add record'], read: `${API}/records?name=www.one.test` };
const withText = { before: `${CREATE}; hearth dns record add one.test www TXT first --ttl 77`, imports: true };
const signed = {
  ...zone,
  page: `${LIST}/one.test?tab=dnssec`,
  before: `${CREATE}; hearth dns sign one.test`,
  read: `${API}/dnssec`,
  varies: ['tag', 'dnskey', 'ds', 'since_s', 'ready_s'],
};

function keyFiles() {
  const { x, d } = generateKeyPairSync('ed25519').privateKey.export({ format: 'jwk' });
  const base64 = (text) => Buffer.from(text, 'base64url').toString('base64');
  return [
    fileOf('Kone.key', `one.test. IN DNSKEY 257 3 15 ${base64(x)}\n`),
    fileOf('Kone.private', `Private-key-format: v1.3\nAlgorithm: 15 (ED25519)\nPrivateKey: ${base64(d)}\n`),
  ];
}

/** Starts BIND as the primary of `one.test`. */
export async function prepare(t) {
  const options = `directory "${t.scratch}"; pid-file none; session-keyfile none; listen-on port ${PRIMARY_PORT} { 127.0.0.1; }; listen-on-v6 { none; }; recursion no; dnssec-validation no; notify no; allow-transfer { any; };`;
  await writeFile(join(t.scratch, 'one.zone'), ZONE_FILE);
  await writeFile(
    join(t.scratch, 'named.conf'),
    `options { ${options} };\ncontrols { };\nzone "one.test" { type primary; file "one.zone"; };\n`,
  );
  return serve(t, PRIMARY_PORT, 'named', '-g', '-c', 'named.conf');
}

export const cases = [
  {
    ...creation,
    fields: { Domain: 'one.test', 'Name servers': 'ns1.example.net, ns2.example.net' },
    read: [API, `${API}/records?type=NS`],
  },
  { ...creation, fields: { Domain: 'one.test', 'Catalog of': 'assigned' } },
  {
    ...creation,
    fields: { Domain: 'one.test', Secondary: true, 'Primary servers': '127.0.0.1:5399', 'Catalog zone': true },
  },
  {
    ...zone,
    form: 'dns/editZone',
    open: [['Edit settings']],
    before: `${CREATE} --notify 127.0.0.1:5399; hearth dns zone create all.test --producer=assigned`,
    after: `${zone.after}; hearth dns zone delete all.test --force`,
    fields: {
      Notify: '',
      'Allow queries from': '!192.0.2.7, 192.0.2.0/24',
      'Allow transfers from': '192.0.2.0/24, 198.51.100.0/24',
      'Allow updates from': '192.0.2.0/24',
      'Assigned to catalog': 'all.test',
    },
  },
  {
    ...zone,
    form: 'dns/PromoteZone',
    open: [['Promote to primary']],
    before: `${CREATE} --primaries 127.0.0.1:${PRIMARY_PORT}\ntimeout 90 sh -c 'until hearth -o json dns zone show one.test | grep -q refreshed_s; do sleep 0.2; done'`,
  },
  { ...record, fields: { Name: 'www', Type: 'CNAME', Values: 'shop' } },
  { ...record, fields: { Name: 'www', 'Follow a VM': true, VM: 'base' } },
  { ...record, ...withText, fields: { Name: 'www', Type: 'TXT', Values: 'second "one"' } },
  { ...record, ...withText, open: [['Edit', 'www TXT']], fields: { 'TTL (seconds)': '60' } },
  {
    ...record,
    form: 'dns/ImportZone',
    open: ['Import zone file'],
    fields: { 'Zone file': fileOf('one.zone', ZONE_FILE) },
  },
  {
    ...signed,
    form: 'dns/changeAlgorithm',
    open: ['Change algorithm'],
    before: `${CREATE}; hearth dns sign one.test --key-file Kone.private`,
    files: Object.fromEntries(keyFiles().map(({ name, buffer }) => [name, buffer])),
    fields: { Algorithm: 'ecdsap256sha256' },
  },
  {
    ...signed,
    form: 'dns/changeDenial',
    open: ['Change denial'],
    fields: { Method: 'nsec3', 'Answer from a precomputed chain': true, 'NSEC3 salt': 'ab' },
  },
  {
    ...signed,
    form: 'dns/ImportKeys',
    before: CREATE,
    open: ['Import keys'],
    fields: { 'DNSSEC key files': keyFiles() },
    read: `${API}/dnssec`,
    varies: ['since_s', 'ready_s'],
  },
  {
    form: 'dns/createTsigKey',
    page: `${LIST}?tab=keys`,
    open: ['Create TSIG key'],
    fields: { Name: 'acme', 'Record types': 'TXT, A', Algorithm: 'hmac-sha512' },
    read: '/services/flashdns/v1/keys/acme',
    after: 'hearth dns key delete acme',
  },
];
