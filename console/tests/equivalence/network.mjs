// These use the VM `base` and the pool `public` of compute.mjs.
const PAGES = '/projects/default';
const API = `/v1${PAGES}`;

const group = {
  page: `${PAGES}/security-groups`,
  read: `${API}/security-groups/shut`,
  after: 'hearth security-group delete shut',
};
const network = {
  form: 'networks/NetworkForm',
  page: `${PAGES}/networks`,
  read: `${API}/networks/one`,
  after: 'hearth network delete one',
};
const ip = {
  page: `${PAGES}/floating-ips`,
  read: `${API}/floating-ips/one`,
  before: 'hearth floating-ip create one --description old',
  after: 'hearth floating-ip detach one; hearth floating-ip delete one',
};
const balancer = {
  form: 'load-balancers/BalancerForm',
  page: `${PAGES}/load-balancers`,
  read: `${API}/load-balancers/one`,
  after: 'hearth load-balancer delete one',
  varies: ['node', 'problem'],
};
const pool = {
  form: 'ip-pools/PoolForm',
  page: '/ip-pools',
  read: '/v1/ip-pools/one',
  after: 'hearth ip-pool delete one',
};
const bridge = {
  form: 'bridges/BridgeForm',
  page: '/host-networking',
  read: '/v1/bridged-networks/one',
  after: 'hearth bridge delete one',
  varies: ['nodes'],
};

/** These need nothing prepared, and run at the standard level. */
export const essential = [
  {
    ...group,
    form: 'security-groups/CreateSecurityGroup',
    open: ['Create security group'],
    fields: { Name: 'shut', SSH: true, Source: 'outside', 'Allow all outgoing traffic': false },
  },
];

export const cases = [
  {
    ...group,
    form: 'security-groups/AddRule',
    before: 'hearth security-group create shut --closed-egress',
    open: [['Add rule', 'shut']],
    imports: true,
    fields: { Protocol: 'udp', Ports: '53, 8000-8100', Source: 'default' },
  },
  {
    ...network,
    open: ['Create network'],
    fields: { Name: 'one', 'Also use IPv6': true, 'IPv6 subnet': 'fd00:1::/64', MTU: '1400' },
  },
  {
    ...network,
    before: 'hearth network create one --subnet 10.6.0.0/24 --mtu 1400',
    open: [['Edit', 'one']],
    imports: true,
    fields: { MTU: '', 'Secondary ranges': '10.244.0.0/16' },
  },
  {
    ...ip,
    form: 'floating-ips/Allocate',
    before: '',
    open: ['Allocate IP'],
    fields: { Name: 'one', Address: '192.0.2.102', VM: 'base', Description: 'front door' },
  },
  { ...ip, form: 'floating-ips/Attach', open: [['Attach', 'one']], imports: true, fields: { VM: 'base' } },
  { ...ip, form: 'floating-ips/EditDescription', open: [['Edit description', 'one']], fields: { Description: '' } },
  {
    ...ip,
    form: 'floating-ips/AddForward',
    open: [['Add port forward', 'one']],
    fields: { Port: '2222', VM: 'base', 'VM port': '22' },
    varies: ['node', 'problem'],
    after: 'hearth port-forward delete one tcp:2222; hearth floating-ip delete one',
  },
  {
    ...balancer,
    open: ['Create load balancer'],
    fields: { Name: 'one', 'Value 1': 'shop', 'VM port': '8080', 'Allowed sources': '192.0.2.0/24' },
  },
  {
    ...balancer,
    before: 'hearth load-balancer create one --selector app=shop --listen tcp:80',
    open: [['Edit', 'one']],
    imports: true,
    fields: { 'Health check': 'http', 'Check path': '/healthz' },
  },
  { ...pool, open: ['Create pool'], fields: { Name: 'one', Ranges: '203.0.113.1-203.0.113.4' } },
  {
    ...pool,
    before: 'hearth ip-pool create one --range 203.0.113.1 --all-projects',
    open: [['Edit', 'one']],
    imports: true,
    fields: { Ranges: '203.0.113.8-203.0.113.9', 'Available to all projects': false, default: true },
  },
  {
    ...bridge,
    open: ['Create bridged network'],
    fields: { Name: 'one', Bridge: 'lan1', default: true, 'Static addresses': '203.0.113.20-203.0.113.29' },
  },
  {
    ...bridge,
    before: 'hearth bridge create one --bridge lan1 --all-projects',
    open: [['Edit', 'one']],
    imports: true,
    fields: {
      'A range that Hearth assigns': true,
      Subnet: '203.0.113.0/24',
      Range: '203.0.113.10-203.0.113.20',
    },
  },
  {
    form: 'bridges/EditOverlay',
    page: '/host-networking?tab=overlay',
    open: ['Edit'],
    fields: { 'Always tunnel the shared network': true },
    read: '/v1/overlay',
    varies: ['nodes'],
    after: 'hearth overlay update --always-tunnel=false',
  },
];
