import { useQuery } from '@tanstack/react-query';
import { Box } from 'lucide-react';
import { listAll, unwrap, vmc, type Vmc } from '../../api/client';
import { Card, Labels, Message, Notice, Properties, Section, Table, Tabs, useGo, useParam } from '../../kit';
import { plural } from '../../lib/format';
import { Metrics } from '../metrics/Metrics';
import { Chips, DetailPage, StateBadge, VmLink, machinesQuery, UsageCard } from '../shared';
import { PoolTable } from '../storage/PoolTable';
import { nodeActions } from './actions';
import { nodeParams } from './forms';
import { Host } from './Host';
import { BytesMeter, CpuMeter, statusOf, StorageMeter } from './Nodes';
import { memoryCapacity } from './queries';
import { useIsStandalone } from './Standalone';

const LIVE_MS = 3000;

export function NodePage() {
  const name = useParam('node');
  const go = useGo();
  const isStandalone = useIsStandalone();
  const params = nodeParams(name);
  const query = useQuery({
    queryKey: ['nodes', name],
    queryFn: () => unwrap(vmc.GET('/v1/nodes/{node}', { params })),
    refetchInterval: LIVE_MS,
  });
  const history = (since_s: number) =>
    unwrap(vmc.GET('/v1/nodes/{node}/metrics', { params: { ...params, query: { since_s } } }));
  return (
    <DetailPage
      title={name}
      parent={{ label: 'Nodes', to: '/nodes' }}
      query={query}
      badge={(node) => <StateBadge state={statusOf(node)} />}
      actions={(node) => nodeActions(node, isStandalone, () => go('/nodes'))}
    >
      {(node) => (
        <>
          <Maintenance node={node} />
          <Tabs
            tabs={[
              { id: 'overview', label: 'Overview', content: <Overview node={node} /> },
              {
                id: 'metrics',
                label: 'Metrics',
                content: <Metrics queryKey={['node-metrics', name]} load={history} />,
              },
              { id: 'storage', label: 'Storage', content: <PoolTable node={name} /> },
              { id: 'host', label: 'Host', content: <Host node={node} /> },
            ]}
          />
        </>
      )}
    </DetailPage>
  );
}

function Maintenance({ node }: { node: Vmc['Node'] }) {
  const { data } = useQuery({
    queryKey: ['maintenance', node.name],
    queryFn: () => unwrap(vmc.GET('/v1/nodes/{node}/maintenance', { params: nodeParams(node.name) })),
    refetchInterval: LIVE_MS,
  });
  if (!data || data.state === 'off') return null;
  if (data.state === 'returning')
    return <Notice title={`Maintenance has ended. ${plural(data.vms_to_return, 'VM')} still to return.`} />;
  return (
    <Notice tone={node.vms > 0 ? 'warning' : 'success'} title="In maintenance">
      <p>{node.vms > 0 ? `${plural(node.vms, 'VM')} still on this node.` : 'No VMs are left on this node.'}</p>
    </Notice>
  );
}

function Overview({ node }: { node: Vmc['Node'] }) {
  const machine = useQuery(machinesQuery).data?.find((one) => one.node === node.name);
  const vms = useQuery({
    queryKey: ['node-vms', node.name],
    queryFn: () => listAll((query) => vmc.GET('/v1/nodes/{node}/vms', { params: { ...nodeParams(node.name), query } })),
    refetchInterval: LIVE_MS,
  });
  return (
    <>
      <div className="grid">
        {node.state === 'ready' && <UsageCard usage={node.usage} />}
        <Card title="Allocated">
          <CpuMeter node={node} />
          <BytesMeter label="Memory" used={node.memory_bytes_claimed} total={memoryCapacity(node)} />
          <StorageMeter node={node} />
        </Card>
        <Card title="Details">
          <Properties
            items={[
              machine && ['Address', machine.address],
              machine && ['Roles', <Chips items={machine.roles} />],
              ['Labels', <Labels labels={node.labels} />],
              ['Networking', node.network_mode],
              ['Agent version', node.agent_version],
            ]}
          />
        </Card>
      </div>
      <Section title="VMs">
        <Table
          label="VMs"
          query={vms}
          rowKey={(vm) => `${vm.project}/${vm.name}`}
          empty={{ icon: Box, title: 'No VMs on this node' }}
          columns={[
            { header: 'Name', value: (vm) => vm.name, cell: (vm) => <VmLink project={vm.project} vm={vm.name} /> },
            { header: 'Project', filter: true, secondary: true, value: (vm) => vm.project },
            { header: 'State', value: (vm) => vm.state, cell: (vm) => <StateBadge state={vm.state} /> },
            {
              header: 'Live migration',
              cell: (vm) =>
                vm.moving_to ? `Moving to ${vm.moving_to}` : vm.stays ? <Message text={vm.stays} /> : 'Possible',
            },
          ]}
        />
      </Section>
    </>
  );
}
