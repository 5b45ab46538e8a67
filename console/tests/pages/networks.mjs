import assert from 'node:assert/strict';
import { forms } from '../forms.mjs';
import { MARKUP } from '../harness.mjs';

const PROJECT = '/projects/default';

export async function run(t) {
  await staysClosed(t, forms(t));
  if (!t.full) return;
  for (const flows of [networks, securityGroups, edge, hosts]) await flows(t, forms(t));
}

async function staysClosed(t, ui) {
  await t.step('an unticked box opens nothing', async () => {
    await t.open(`${PROJECT}/security-groups`);
    await ui.create('Create security group', { Name: 'closed', 'Allow all outgoing traffic': false });
    await ui.create('Add ingress rule', { Ports: '22' }, 'Add rule');
    assert.equal((await t.json('security-group', 'show', 'closed')).rules.length, 1);
    await t.hearth('security-group', 'delete', 'closed');
    await t.open(`${PROJECT}/vms/web?tab=nics`);
    await ui.choose('Edit', 'NIC 0');
    assert.match(await ui.attempt('Save', { default: false }), /Select a security group/);
    await ui.press('Cancel');
  });
}

async function networks(t, ui) {
  await t.step('create, edit and delete a network', async () => {
    await t.open(`${PROJECT}/networks`);
    await ui.create('Create network', {
      Name: 'back',
      'IPv4 subnet': '10.5.0.0/24',
      'Also use IPv6': true,
      MTU: '1400',
    });
    await ui.act('Edit', 'back', 'Save', { MTU: '', 'Secondary ranges': '10.244.0.0/16' });
    const { mtu, secondary_ranges, ipv6_subnet } = await t.json('network', 'show', 'back');
    assert.deepEqual([mtu, secondary_ranges, ipv6_subnet.slice(0, 2)], [undefined, ['10.244.0.0/16'], 'fd']);
    await ui.look(`${PROJECT}/networks`, `${PROJECT}/networks/back`);
    await ui.act('Delete', undefined, 'Delete network');
    await assert.rejects(t.hearth('network', 'show', 'back'));
  });

  await t.step('trace a packet', async () => {
    await t.open(`${PROJECT}/trace`);
    await ui.fill({ From: 'outside', To: 'web' }, t.page);
    await ui.press('Trace');
    await t.page.getByRole('list', { name: 'Steps' }).getByRole('link', { name: 'Open default' }).waitFor();
    await ui.look();
  });
}

async function securityGroups(t, ui) {
  await t.step('create, edit and delete a security group', async () => {
    await t.open(`${PROJECT}/security-groups`);
    await ui.create('Create security group', { Name: 'front', SSH: true, HTTPS: true, Source: '192.0.2.0/24' });
    await ui.create('Add ingress rule', { Protocol: 'udp', Ports: '53, 8000-8100', Source: 'default' }, 'Add rule');
    await ui.act('Remove', 'tcp:22 from 192.0.2.0/24', 'Remove rule');
    const { rules } = await t.json('security-group', 'show', 'front');
    assert.deepEqual(rules.map(({ traffic }) => traffic).sort(), ['any', 'tcp:443', 'udp:53', 'udp:8000-8100']);
    await ui.look(`${PROJECT}/security-groups/front`, `${PROJECT}/security-groups`);
    await ui.act('Delete', 'front', 'Delete security group');
    await assert.rejects(t.hearth('security-group', 'show', 'front'));
  });
}

async function edge(t, ui) {
  const ip = () => t.json('floating-ip', 'show', 'door');
  await t.step('create a pool, and use a floating IP', async () => {
    await t.open('/ip-pools');
    await ui.create('Create pool', { Name: 'lan', Ranges: '192.0.2.100-192.0.2.103' });
    await ui.act('Edit', 'lan', 'Save', {
      'Make it the default pool': true,
      'Available to all projects': false,
      default: true,
    });
    await t.open(`${PROJECT}/floating-ips`);
    await ui.create('Allocate IP', { Name: 'door', Description: 'first' });
    await ui.act('Edit description', 'door', 'Save', { Description: MARKUP });
    await ui.row(MARKUP).waitFor();
    await ui.act('Attach', 'door', 'Attach', { VM: 'web' });
    assert.equal((await ip()).vm, 'web');
    await ui.look();
    const { address } = await ip();
for (const [path, text] of [['', address], ['/web', `ssh root@${address}`], ['/web?tab=nics', `${address} (floating)`]]) { await t.open(`${PROJECT}/vms${path}`); await ui.shows(text); }
await t.open(`${PROJECT}/floating-ips`);
await ui.act('Detach', 'door', 'Detach');
    await ui.follow('door');
    await ui.create('Add port forward', { Port: '2222', VM: 'web', 'VM port': '22' }, 'Add forward');
    assert.equal((await ip()).forwards[0].target_port, 22);
    await ui.look();
    await ui.act('Remove', 'tcp:2222', 'Remove forward');
  });

  await t.step('create and edit a load balancer', async () => {
    await t.open(`${PROJECT}/load-balancers`);
    await ui.create('Create load balancer', { Name: 'front', 'Key 1': 'tier', 'Value 1': 'front', 'VM port': '8080' });
    await ui.act('Edit', 'front', 'Save', {
      'Health check': 'http',
      'Check path': '/healthz',
      'Allowed sources': '192.0.2.0/24',
    });
    const { health_check, listeners } = await t.json('load-balancer', 'show', 'front');
    assert.deepEqual([health_check.path, listeners[0].target_port], ['/healthz', 8080]);
    await ui.look('/ip-pools', `${PROJECT}/load-balancers`, `${PROJECT}/load-balancers/front`);
    await ui.row('web').waitFor();
    await ui.act('Delete', undefined, 'Delete load balancer', { confirm: 'front' });
  });

  await t.step('a quota refuses an address', async () => {
    await t.open(`${PROJECT}/quota`);
    await ui.create('Edit quota', { Memory: '8', VMs: '10', 'Floating IPs': '1' }, 'Save');
    await ui.shows('of 8 GiB');
    await ui.look();
    await t.open(`${PROJECT}/floating-ips`);
    await ui.press('Allocate IP');
    assert.match(await ui.attempt('Allocate IP', { Name: 'second' }), /quota/i);
    await t.open(`${PROJECT}/quota`);
    await ui.create('Edit quota', { Memory: '', VMs: '', 'Floating IPs': '' }, 'Save');
  });

  await t.step('release the addresses and delete the pool', async () => {
    await t.open(`${PROJECT}/floating-ips`);
    await ui.create('Allocate IP', { Name: 'second', Address: '192.0.2.103' });
    await ui.act('Release', 'door', 'Release IP');
    await t.open('/ip-pools');
    await ui.press('lan');
    await ui.act('Release', '192.0.2.103', 'Release address', { confirm: '192.0.2.103' });
    await ui.shows('0 of 4');
    await ui.act('Delete', 'lan', 'Delete pool');
    await ui.shows('No IP pools');
  });
}

async function hosts(t, ui) {
  await t.step('create, edit and delete a bridged network', async () => {
    await t.open('/host-networking');
    // No node has this bridge, so nothing changes on the hosts.
    await ui.create(
      'Create bridged network',
      { Name: 'office', Bridge: 'absent0', 'VLAN ID': '7', default: true },
      'Create network',
    );
    const range = {
      'A range that Hearth assigns': true,
      Subnet: '198.51.100.0/24',
      Range: '198.51.100.10-198.51.100.20',
    };
    await ui.act('Edit', 'office', 'Save', { ...range, 'VLAN ID': '' });
    const { config } = await t.json('bridge', 'show', 'office');
    assert.deepEqual([config.vlan, config.addresses.subnet], [undefined, range.Subnet]);
    await ui.look('/host-networking', '/bridged-networks/office');
    await ui.act('Delete', undefined, 'Delete network');
    await ui.shows('No bridged networks');
  });

  await t.step('change the overlay', async () => {
    await ui.follow('Overlay');
    for (const on of [true, false]) {
      await ui.create('Edit', { 'Always tunnel the shared network': on }, 'Save');
      assert.equal((await t.json('overlay', 'show')).always_tunnel, on);
    }
    await ui.look();
  });
}
