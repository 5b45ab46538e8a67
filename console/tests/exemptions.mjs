// What coverage.mjs cannot see in the source, and what the console leaves out. An entry that is not needed fails it too.

const PROJECT = '/v1/projects/{project}';
const VM = `${PROJECT}/vms/{vm}`;

/** Downloads, uploads and streams, with the declaration that builds the URL. */
export const BY_URL = {
  'kindling PUT /v1/machines/{node}/releases/{release}': 'cluster/sendRelease',
  [`plasmavmc GET ${PROJECT}/backups/{backup}/contents`]: 'backups/DownloadBackup',
  [`plasmavmc GET ${PROJECT}/events`]: 'vms/follow',
  [`plasmavmc PUT ${PROJECT}/images/{name}`]: 'images/AddImage',
  [`plasmavmc POST ${PROJECT}/vm-imports`]: 'vms/ImportDialog',
  [`plasmavmc GET ${PROJECT}/volumes/{volume}/contents`]: 'volumes/volumeActions',
  [`plasmavmc PUT ${PROJECT}/volumes/{volume}/contents`]: 'volumes/UploadVolume',
  [`plasmavmc GET ${VM}/console`]: 'vms/Viewer',
  [`plasmavmc GET ${VM}/vnc`]: 'vms/Viewer',
  [`plasmavmc GET ${VM}/export`]: 'vms/useVmActions',
  [`plasmavmc GET ${VM}/file`]: 'vms/fileUrl',
  [`plasmavmc PUT ${VM}/file`]: 'vms/fileUrl',
};

/** Reads of what the response of the parent path already contains. */
const IN_PARENT = [
  'aegis GET /v1/projects/{project}/service-accounts/{account}',
  'flashdns GET /v1/keys/{name}',
  'kindling GET /v1/machines/{node}',
  'plasmavmc GET /v1/cluster/backups/{backup}',
  'plasmavmc GET /v1/operations/{operation}',
  `plasmavmc GET ${PROJECT}/floating-ips/{floating_ip}/forwards`,
  `plasmavmc GET ${PROJECT}/images/{name}`,
  `plasmavmc GET ${PROJECT}/trash/{item}`,
  `plasmavmc GET ${VM}/nics`,
  `plasmavmc GET ${VM}/snapshots/{snapshot}`,
];

/** Operations whose result the console gets with another one, which it must call. */
export const INSTEAD = {
  ...Object.fromEntries(IN_PARENT.map((operation) => [operation, operation.replace(/\/[^/]+$/, '')])),
  'flashdns PUT /v1/zones/{zone}/file': 'flashdns POST /v1/zones/{zone}/import',
  'flashdns POST /v1/zones/{zone}/records': 'flashdns POST /v1/zones/{zone}/changes',
  'flashdns GET /v1/zones/{zone}/records/{name}/{type}': 'flashdns GET /v1/zones/{zone}/records',
  'flashdns DELETE /v1/zones/{zone}/records/{name}/{type}': 'flashdns POST /v1/zones/{zone}/changes',
  'kindling GET /v1/authority': 'aegis GET /v1/authorities',
  'kindling DELETE /v1/machines/{node}': 'plasmavmc PUT /v1/nodes/{node}/removal',
  'kindling GET /v1/os': 'kindling GET /v1/machines/{node}/os',
  'kindling POST /v1/os': 'kindling POST /v1/rollout',
  'kindling POST /v1/machines/{node}/os': 'kindling POST /v1/rollout',
  'kindling GET /v1/releases': 'kindling GET /v1/machines/{node}/releases',
  'kindling POST /v1/releases': 'kindling POST /v1/rollout',
  'kindling POST /v1/machines/{node}/releases': 'kindling POST /v1/rollout',
  'kindling GET /v1/releases/{release}/compatibility': 'kindling POST /v1/rollout',
  'kindling PUT /v1/releases/{release}': 'kindling PUT /v1/machines/{node}/releases/{release}',
  'plasmavmc DELETE /v1/nodes/{node}': 'plasmavmc PUT /v1/nodes/{node}/removal',
  'plasmavmc GET /v1/images': `plasmavmc GET ${PROJECT}/images`,
  'plasmavmc GET /v1/images/{name}': `plasmavmc GET ${PROJECT}/images`,
  'plasmavmc PUT /v1/images/{name}': `plasmavmc POST ${PROJECT}/images/{name}/publish`,
  [`plasmavmc POST ${PROJECT}/backup-jobs/{operation}/cancel`]: `plasmavmc POST ${PROJECT}/operations/{operation}/cancel`,
  [`plasmavmc GET ${VM}/backup`]: `plasmavmc GET ${VM}/export`,
  [`plasmavmc PUT ${VM}/security-groups`]: `plasmavmc PATCH ${VM}/nics/{index}`,
};

/** Patterns of operations, by reason. */
export const EXEMPT = {
  'Aegis’s own pages, which the browser uses directly': [
    '/account*',
    '/consent',
    '/device',
    '/federation/*',
    '/passkey',
    '/second-factor*',
    '/sign-in',
    '/sign-out',
  ].map((path) => `aegis * ${path}`),
  'on the account page, which the user menu opens': [
    'aegis POST /v1/whoami/password',
    'aegis PATCH /v1/whoami/profile',
    'aegis * /v1/whoami/sessions*',
    'aegis * /v1/whoami/ssh-keys*',
  ],
  'a warm import, which reads the disks of a running VM on its own host': [`plasmavmc POST ${VM}/import/*`],
  'for `hearth dns import-server`, which reads the old server’s files': ['flashdns POST /v1/zones/{zone}/migrate'],
  'protocols for other programs: OAuth, AuthZEN and the PowerDNS API': [
    'aegis GET /.well-known/*',
    'aegis GET /jwks.json',
    'aegis * /oauth2/*',
    'aegis POST /access/v1/*',
    'flashdns * /api*',
  ],
  'for Prometheus': [
    'monitor GET /v1/monitoring/*metrics',
    'monitor GET /v1/monitoring/targets',
    'plasmavmc GET /v1/metrics',
    `plasmavmc GET ${PROJECT}/metrics`,
    `plasmavmc GET ${PROJECT}/scrape-targets`,
  ],
  'for Terraform’s plan; a form shows the real request’s error': ['* POST /v1/dry-run/*'],
  'called by nodes and installers, not by users': [
    'aegis POST /v1/authorities/holders',
    'aegis POST /v1/certificates',
    'aegis POST /v1/certificates/renew',
    'aegis GET /v1/key-rotation/keyring',
    'aegis POST /v1/vm-tokens',
    'kindling POST /v1/installer/*',
    'kindling POST /v1/join*',
    'kindling GET /v1/membership',
    'kindling GET /v1/seal-key',
  ],
  'needed once after an upgrade; the health page shows the command': ['aegis * /v1/feature-level*'],
  'for the removal of a lost machine; the health page shows the command': [
    'plasmavmc GET /v1/nodes/{node}/removal-plan',
  ],
  'for when nobody can sign in': ['aegis POST /v1/bootstrap', 'aegis POST /v1/users/{user}/recover'],
  'returns an access token, which scripts of the page must not get': [
    'aegis POST /v1/sessions',
    'aegis POST /v1/whoami/tokens',
  ],
  'returns private keys, and needs a token audience that a browser session does not get for it': [
    'flashdns POST /v1/zones/{zone}/dnssec/export',
  ],
  'signs a key that is made on the client’s machine; the database’s page shows the command': [
    'aegis POST /v1/certificates/database',
  ],
  'input for verification, which a page from the audited cluster cannot vouch for': ['aegis GET /v1/audit/records'],
};

/** Declarations with a PUT or PATCH that has no `If-Match`, by reason. */
export const UNCONDITIONAL = {
  'sets one thing that the button names, and sends back nothing that it has read': [
    'backups/scheduleActions',
    'dns/confirmDs',
    'identity/changeMembers',
    'identity/clientActions',
    'identity/userActions',
    'nodes/removeNode',
    'nodes/setMaintenance',
    'nodes/updateNode',
    'sign-in/UploadLogo',
    'vms/InsertDialog',
    'volumes/RenameVolume',
    'volumes/volumeActions',
  ],
  'a merge patch of the labels that the user has changed': ['shared/labelActions'],
  'creates the resource': ['identity/CreateGroup'],
  'the fingerprint in the request is its precondition': ['metal/Approve'],
  'the API has no ETag for it, so the form reads it again and compares': ['cluster/SetSchedule'],
};
