import { Server } from 'lucide-react';
import type { Vmc } from '../../api/client';
import { Badge, Card, EmptyState, Link, Meter, Section, type Tone } from '../../kit';
import { formatBytes, plural } from '../../lib/format';
import { memoryCapacity, vcpuCapacity } from '../nodes/queries';
import { UsageMeters } from '../shared';
import { vmPage } from '../vms/vm';
import type { OverviewVm } from './useOverviewVms';
import { stateName, stateTone } from '../vms/VmState';
import type { Health } from './Health';

const MAX_TILES = 24;
const TONE_ORDER: Tone[] = ['danger', 'warning', 'info', 'success', 'neutral'];

interface NodeMapProps {
  nodes: Vmc['Node'][];
  health: Health;
  /** Some VMs of each node, once they are loaded. */
  vms?: OverviewVm[];
}

export function NodeMap({ nodes, health, vms }: NodeMapProps) {
  const withoutVms = health.report?.nodes.filter(({ name }) => !nodes.some((node) => node.name === name)) ?? [];
  return (
    <Section title="Nodes" actions={<Legend />}>
      <div className="node-map">
        {nodes.map((node) => (
          <NodeCard key={node.name} node={node} health={health} vms={vms?.filter((vm) => vm.node === node.name)} />
        ))}
        {withoutVms.map(({ name, state, roles }) => (
          <div key={name} className="card node" role="group" aria-label={name}>
            <div className="node-header">
              <h3>{name}</h3>
              <Badge tone={state === 'up' && !isSilent(name, health) ? 'success' : 'danger'} dot>
                {state === 'up' && isSilent(name, health) ? 'not responding' : state}
              </Badge>
            </div>
            <small>{roles.join(', ')}</small>
          </div>
        ))}
      </div>
    </Section>
  );
}

/** Whether a machine or its agent does not respond. */
const isSilent = (name: string, { unresponsive }: Health) =>
  unresponsive.some(({ node, process }) => node === name && (!process || process === `agent-${name}`));

/** The monitor notices a failure sooner than the node's lease expires. */
function nodeStatus(node: Vmc['Node'], health: Health): [string, Tone] {
  const { report, unresponsive } = health;
  const machine = report?.nodes.find(({ name }) => name === node.name);
  if (node.state === 'down' || machine?.state === 'down') return ['down', 'danger'];
  const agent = report?.nodes.flatMap(({ processes }) => processes).find(({ name }) => name === `agent-${node.name}`);
  if (agent && !agent.ready) return ['agent down', 'danger'];
  if (isSilent(node.name, health)) return ['not responding', 'danger'];
  const problems = [...unresponsive, ...(report?.findings.filter(({ severity }) => severity === 'critical') ?? [])];
  if (problems.some((problem) => problem.node === node.name)) return ['degraded', 'danger'];
  if (node.draining) return ['draining', 'warning'];
  return node.schedulable ? ['ready', 'success'] : ['cordoned', 'warning'];
}

/** Whether the node and its agent are up, so that its capacity counts. */
export const isUp = (node: Vmc['Node'], health: Health) =>
  node.state === 'ready' && !['down', 'agent down', 'not responding'].includes(nodeStatus(node, health)[0]);

function NodeCard({ node, health, vms }: { node: Vmc['Node']; health: Health; vms?: OverviewVm[] }) {
  const [status, tone] = nodeStatus(node, health);
  return (
    <div className="card node" data-tone={tone} role="group" aria-label={node.name}>
      <div className="node-header">
        <Server size={16} aria-hidden />
        <h3>
          <Link to={`/nodes/${node.name}`}>{node.name}</Link>
        </h3>
        <Badge tone={tone} dot>
          {status}
        </Badge>
      </div>
      {node.usage && <UsageMeters usage={node.usage} />}
      <Meter
        label="vCPUs allocated"
        value={node.vcpus_claimed}
        max={vcpuCapacity(node)}
        text={`${node.vcpus_claimed} of ${vcpuCapacity(node)}, on ${plural(node.vcpus, 'CPU')}`}
      />
      <Meter
        label="Memory allocated"
        value={node.memory_bytes_claimed}
        max={memoryCapacity(node)}
        text={`${formatBytes(node.memory_bytes_claimed)} of ${formatBytes(memoryCapacity(node))}`}
      />
      {vms && <Tiles vms={vms} total={node.vms} />}
    </div>
  );
}

/** A project's VMs by node. */
export function ProjectMap({ vms }: { vms: OverviewVm[] }) {
  const nodes = [...new Set(vms.map((vm) => vm.node))].sort();
  if (nodes.length === 0)
    return (
      <Card>
        <EmptyState icon={Server} title="No VMs yet" />
      </Card>
    );
  return (
    <div className="node-map">
      {nodes.map((node) => (
        <div key={node ?? ''} className="card node">
          <h3>{node ?? 'Not placed'}</h3>
          <Tiles vms={vms.filter((vm) => vm.node === node)} />
        </div>
      ))}
    </div>
  );
}

/** VMs in trouble come first, so that they are never among those left out. */
function Tiles({ vms, total = vms.length }: { vms: OverviewVm[]; total?: number }) {
  const sorted = vms.toSorted((a, b) => TONE_ORDER.indexOf(stateTone(a)) - TONE_ORDER.indexOf(stateTone(b)));
  return (
    <div className="vm-tiles">
      {sorted.slice(0, MAX_TILES).map((vm) => (
        <Link
          key={vm.id}
          to={vmPage(vm)}
          className={`vm-tile ${stateTone(vm)}`}
          title={`${vm.project}/${vm.name}: ${stateName(vm)}`}
          aria-label={`${vm.name}, ${stateName(vm)}`}
        >
          <span className="dot" />
          <span>{vm.name}</span>
        </Link>
      ))}
      {total > MAX_TILES && <small>and {plural(total - MAX_TILES, 'more VM')}</small>}
      {vms.length === 0 && <small>No VMs</small>}
    </div>
  );
}

function Legend() {
  return Object.entries({ success: 'running', info: 'changing', neutral: 'stopped', danger: 'failed' }).map(
    ([tone, label]) => (
      <small key={tone} className={`legend ${tone}`} aria-hidden>
        <span className="dot" />
        {label}
      </small>
    ),
  );
}
