import { useQuery } from '@tanstack/react-query';
import { Network as NetworkIcon, Plus } from 'lucide-react';
import { unwrap, vmc } from '../../api/client';
import {
  Button,
  Card,
  LABELS_COLUMN,
  Link,
  Page,
  Properties,
  Section,
  Table,
  Time,
  useGo,
  useParam,
  useProject,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import {
  Chips,
  DetailPage,
  editCurrent,
  labelActions,
  Mono,
  networksQuery,
  offeredBridgesQuery,
  openConfirm,
  openForm,
  projectPath,
  VmLinks,
} from '../shared';
import { NetworkForm, type Network } from './NetworkForm';

export function Networks() {
  const project = useProject();
  return (
    <Page
      title="Networks"
      description="Private networks (VPCs) of this project. A VM without one is on the network that all projects share."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.network.create"
          onClick={() => openForm(NetworkForm, { project })}
        >
          Create network
        </Button>
      }
    >
      <Table
        label="networks"
        query={useQuery(networksQuery(project))}
        rowKey={(network) => network.name}
        empty={{
          icon: NetworkIcon,
          title: 'No private networks',
          description: 'A private network isolates its VMs, and has addresses of your choice.',
        }}
        columns={[
          {
            header: 'Name',
            value: (network) => network.name,
            cell: ({ name }) => <Link to={projectPath(project, 'networks', name)}>{name}</Link>,
          },
          {
            header: 'IPv4 subnet',
            value: (network) => network.subnet,
            cell: (network) => <Mono>{network.subnet}</Mono>,
          },
          {
            header: 'IPv6 subnet',
            secondary: true,
            value: (network) => network.ipv6_subnet,
            cell: (network) => <Mono>{network.ipv6_subnet}</Mono>,
          },
          {
            header: 'Created',
            secondary: true,
            value: (network) => network.created_at,
            cell: (network) => <Time value={network.created_at} />,
          },
          LABELS_COLUMN,
        ]}
        rowActions={(network) => [labelActions.network(project, network), ...networkActions(project, network)]}
      />
      <OfferedBridges project={project} />
    </Page>
  );
}

function OfferedBridges({ project }: { project: string }) {
  const query = useQuery(offeredBridgesQuery(project));
  if (!query.data?.length) return null;
  return (
    <Section title="Bridged networks" description="LANs of the hosts that an administrator offers to this project.">
      <Table
        label="bridged networks"
        query={query}
        searchable={false}
        rowKey={(network) => network.name}
        empty={{ title: 'No bridged networks' }}
        columns={[
          { header: 'Name', value: (network) => network.name },
          { header: 'VLAN', value: ({ config }) => config.vlan ?? 'untagged' },
          {
            header: 'Addresses',
            cell: ({ config }) => (config.addresses ? <Mono>{config.addresses.range}</Mono> : 'From the LAN’s DHCP'),
          },
        ]}
      />
    </Section>
  );
}

function networkActions(project: string, network: Network, onDeleted?: () => void): Actions {
  const { name } = network;
  const remove = () =>
    openConfirm({
      title: `Delete network ${name}`,
      submitLabel: 'Delete network',
      loses: [`The network ${name} (${network.subnet})`],
      cli: cli('network', 'delete', name, flag('project', project)),
      onSubmit: () =>
        vmc
          .DELETE('/v1/projects/{project}/networks/{network}', { params: { path: { project, network: name } } })
          .then(onDeleted),
    });
  return [
    {
      label: 'Edit',
      permission: 'vmc.network.update',
      run: () =>
        editCurrent(
          vmc.GET('/v1/projects/{project}/networks/{network}', { params: { path: { project, network: name } } }),
          (existing) => openForm(NetworkForm, { project, existing }),
        ),
    },
    {
      label: 'Delete',
      permission: 'vmc.network.delete',
      danger: true,
      disabled: !!network.vms?.length && 'It has VMs',
      run: remove,
    },
  ];
}

export function NetworkPage() {
  const project = useProject();
  const name = useParam('network');
  const go = useGo();
  const parent = { label: 'Networks', to: projectPath(project, 'networks') };
  const query = useQuery({
    queryKey: ['networks', project, name],
    queryFn: () =>
      unwrap(vmc.GET('/v1/projects/{project}/networks/{network}', { params: { path: { project, network: name } } })),
  });
  return (
    <DetailPage
      title={name}
      parent={parent}
      query={query}
      actions={(network) => networkActions(project, network, () => go(parent.to))}
    >
      {(network) => (
        <Card>
          <Properties
            items={[
              ['IPv4 subnet', <Mono>{network.subnet}</Mono>],
              ['Gateway and DNS', <Mono>{network.gateway}</Mono>],
              ['IPv6 subnet', <Mono>{network.ipv6_subnet}</Mono>],
              ['Secondary ranges', <Chips items={network.secondary_ranges} />],
              ['MTU', network.mtu ?? 'Automatic'],
              ['VMs', <VmLinks project={project} vms={network.vms} />],
              ['Created', <Time value={network.created_at} />],
            ]}
          />
        </Card>
      )}
    </DetailPage>
  );
}
