import { useQuery } from '@tanstack/react-query';
import { Cable, Plus } from 'lucide-react';
import { listAll, unwrap, vmc, type Vmc } from '../../api/client';
import {
  Badge,
  Button,
  Card,
  Labels,
  Link,
  Message,
  Properties,
  Section,
  Table,
  useGo,
  useParam,
  type Actions,
} from '../../kit';
import { cli } from '../../lib/command';
import { Chips, DetailPage, Mono, StateBadge, openConfirm, openForm, pagePath } from '../shared';
import { BridgeForm } from './BridgeForm';

type Bridge = Vmc['BridgedNetwork'];

const PARENT = { label: 'Host networking', to: '/host-networking' };

const interfaceOf = ({ config }: Bridge) => (config.bridge ? `bridge ${config.bridge}` : `uplink ${config.uplink}`);

function Readiness({ bridge: { nodes = [] } }: { bridge: Bridge }) {
  const ready = nodes.filter(({ state }) => state === 'ready').length;
  return (
    <Badge dot tone={ready === 0 ? 'danger' : ready < nodes.length ? 'warning' : 'success'}>
      ready on {ready} of {nodes.length}
    </Badge>
  );
}

const Projects = ({ bridge: { config } }: { bridge: Bridge }) =>
  config.all_projects ? 'All' : <Chips items={config.projects} />;

export function Bridges() {
  const query = useQuery({
    queryKey: ['bridges'],
    queryFn: () => listAll((query) => vmc.GET('/v1/bridged-networks', { params: { query } })),
  });
  return (
    <Table
      label="bridged networks"
      query={query}
      rowKey={(bridge) => bridge.name}
      empty={{
        icon: Cable,
        title: 'No bridged networks',
        description: 'A bridged network puts VMs directly on a LAN or VLAN of the hosts.',
      }}
      toolbar={
        <Button variant="primary" icon={Plus} permission="vmc.bridge.set" onClick={() => openForm(BridgeForm, {})}>
          Create bridged network
        </Button>
      }
      columns={[
        {
          header: 'Name',
          value: (bridge) => bridge.name,
          cell: ({ name }) => <Link to={pagePath('bridged-networks', name)}>{name}</Link>,
        },
        { header: 'Nodes', cell: (bridge) => <Readiness bridge={bridge} /> },
        { header: 'Interface', secondary: true, value: interfaceOf },
        { header: 'VLAN', secondary: true, value: ({ config }) => config.vlan },
        { header: 'Projects', secondary: true, cell: (bridge) => <Projects bridge={bridge} /> },
      ]}
      rowActions={(bridge) => bridgeActions(bridge)}
    />
  );
}

function bridgeActions(bridge: Bridge, onDeleted?: () => void): Actions {
  const { name } = bridge;
  const remove = () =>
    openConfirm({
      title: `Delete bridged network ${name}`,
      description: 'Its changes on the hosts are undone.',
      submitLabel: 'Delete network',
      loses: [`The network ${name} and its settings`],
      cli: cli('bridge', 'delete', name),
      onSubmit: () =>
        vmc.DELETE('/v1/bridged-networks/{network}', { params: { path: { network: name } } }).then(onDeleted),
    });
  return [
    { label: 'Edit', permission: 'vmc.bridge.set', run: () => editCurrent(vmc.GET('/v1/bridged-networks/{network}', { params: { path: { network: name } } }), (current) => openForm(BridgeForm, { existing: current })) },
    {
      label: 'Delete',
      permission: 'vmc.bridge.delete',
      danger: true,
      disabled: !!bridge.vms?.length && 'It has VMs',
      run: remove,
    },
  ];
}

export function BridgePage() {
  const name = useParam('network');
  const go = useGo();
  const query = useQuery({
    queryKey: ['bridges', name],
    queryFn: () => unwrap(vmc.GET('/v1/bridged-networks/{network}', { params: { path: { network: name } } })),
  });
  return (
    <DetailPage
      title={name}
      parent={PARENT}
      query={query}
      badge={(bridge) => <Readiness bridge={bridge} />}
      actions={(bridge) => bridgeActions(bridge, () => go(PARENT.to))}
    >
      {(bridge) => {
        const { vlan, addresses, node_interfaces } = bridge.config;
        return (
          <>
            <Card>
              <Properties
                items={[
                  ['Interface', interfaceOf(bridge)],
                  ['On other nodes', <Labels labels={node_interfaces} />],
                  ['VLAN', vlan ?? 'Untagged'],
                  [
                    'Addresses',
                    addresses ? (
                      <Mono>{`${addresses.range} in ${addresses.subnet}`}</Mono>
                    ) : (
                      'From the LAN’s DHCP server'
                    ),
                  ],
                  addresses && ['Gateway', <Mono>{addresses.gateway}</Mono>],
                  addresses && ['DNS servers', <Chips items={addresses.dns_servers} />],
                  ['Projects', <Projects bridge={bridge} />],
                  ['VMs', <Chips items={bridge.vms} />],
                ]}
              />
            </Card>
            <Section title="Nodes" description="VMs are placed only where the network is ready.">
              <Table
                label="nodes"
                rows={bridge.nodes ?? []}
                searchable={false}
                rowKey={(one) => one.node}
                empty={{ title: 'No node runs VMs' }}
                columns={[
                  { header: 'Node', value: (one) => one.node },
                  { header: 'State', cell: (one) => <StateBadge state={one.state} /> },
                  { header: 'Reason', cell: ({ reason }) => reason && <Message text={reason} /> },
                ]}
              />
            </Section>
          </>
        );
      }}
    </DetailPage>
  );
}
