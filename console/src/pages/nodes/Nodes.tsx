import { useQuery } from '@tanstack/react-query';
import { Plus, Server } from 'lucide-react';
import type { Vmc } from '../../api/client';
import { Button, LABELS_COLUMN, Link, Meter, Page, Section, Table } from '../../kit';
import { formatBytes } from '../../lib/format';
import {
  Chips,
  Mono,
  StateBadge,
  machinesQuery,
  nodesQuery,
  openDetails,
  openForm,
  pagePath,
  USAGE_COLUMNS,
} from '../shared';
import { nodeActions, removeAction } from './actions';
import { AddNode } from './forms';
import { memoryCapacity, storageTotals, usePools, vcpuCapacity } from './queries';
import { Standalone, useIsStandalone } from './Standalone';

type Node = Vmc['Node'];

export const statusOf = (node: Node) =>
  node.state === 'down'
    ? 'down'
    : node.draining
      ? node.vms > 0
        ? 'draining'
        : 'drained'
      : node.schedulable
        ? 'ready'
        : 'cordoned';

export const CpuMeter = ({ node }: { node: Node }) => (
  <Meter
    label="vCPUs"
    value={node.vcpus_claimed}
    max={vcpuCapacity(node)}
    text={`${node.vcpus_claimed} of ${vcpuCapacity(node)}`}
  />
);

export function BytesMeter({ label, used, total }: { label: string; used: number; total: number }) {
  return <Meter label={label} value={used} max={total} text={`${formatBytes(used)} of ${formatBytes(total)}`} />;
}

/** The real use of a node's file systems, beside what is allocated on them. */
export function StorageMeter({ node }: { node: Node }) {
  const { used, total } = storageTotals(usePools(node.name).data ?? []);
  return (
    <Meter
      label={`${formatBytes(node.disk_bytes_claimed)} of disks`}
      value={used}
      max={total}
      text={total ? `${formatBytes(total - used)} free` : 'use unknown'}
    />
  );
}

export function Nodes() {
  const nodes = useQuery(nodesQuery);
  const machines = useQuery(machinesQuery).data ?? [];
  const isStandalone = useIsStandalone();
  const add = () =>
    isStandalone ? openDetails('Add node', <Standalone consequence="Adding a node" />) : openForm(AddNode, {});
  const others = machines.filter((machine) => nodes.data?.every(({ name }) => name !== machine.node));
  return (
    <Page
      title="Nodes"
      description="The machines that run VMs, and how much of each is used and allocated."
      actions={
        <Button variant="primary" icon={Plus} permission="vmc.node.update" onClick={add}>
          Add node
        </Button>
      }
    >
      <Table
        label="nodes"
        query={nodes}
        rowKey={(node) => node.name}
        empty={{ icon: Server, title: 'No node runs VMs', description: 'Add a node with the compute role.' }}
        columns={[
          {
            header: 'Name',
            value: (node) => node.name,
            cell: ({ name }) => <Link to={pagePath('nodes', name)}>{name}</Link>,
          },
          { header: 'Status', filter: true, value: statusOf, cell: (node) => <StateBadge state={statusOf(node)} /> },
          { header: 'VMs', align: 'right', value: (node) => node.vms },
          ...Object.values(USAGE_COLUMNS),
          {
            header: 'Allocated',
            secondary: true,
            cell: (node) => (
              <div className="nowrap">
                {node.vcpus_claimed} of {vcpuCapacity(node)} vCPUs
                <br />
                {formatBytes(node.memory_bytes_claimed)} of {formatBytes(memoryCapacity(node))}
              </div>
            ),
          },
          {
            header: 'Storage',
            width: '16em',
            secondary: true,
            cell: (node) => <StorageMeter node={node} />,
          },
          { ...LABELS_COLUMN, hidden: true },
        ]}
        rowActions={(node) => nodeActions(node, isStandalone)}
      />
      {others.length > 0 && (
        <Section title="Other machines" description="Those that only run the control plane, or have not joined yet.">
          <Table
            label="other machines"
            rows={others}
            searchable={false}
            rowKey={(machine) => machine.node}
            empty={{ title: 'No other machines' }}
            columns={[
              { header: 'Name', value: (machine) => machine.node },
              { header: 'Status', cell: (machine) => <StateBadge state={machine.state} /> },
              { header: 'Roles', secondary: true, cell: (machine) => <Chips items={machine.roles} /> },
              { header: 'Address', secondary: true, cell: (machine) => <Mono>{machine.address}</Mono> },
            ]}
            rowActions={(machine) => [removeAction(machine.node, { isInvited: machine.state === 'invited' })]}
          />
        </Section>
      )}
    </Page>
  );
}
