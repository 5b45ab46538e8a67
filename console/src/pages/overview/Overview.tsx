import { useQuery } from '@tanstack/react-query';
import { Folder, Plus } from 'lucide-react';
import { aegis, listAll, unwrap, vmc } from '../../api/client';
import { isDenied } from '../../api/errors';
import {
  Card,
  EmptyState,
  ErrorNotice,
  Link,
  LinkButton,
  Loaded,
  Meter,
  None,
  Page,
  Section,
  useProject,
} from '../../kit';
import { formatBytes, plural, sum } from '../../lib/format';
import { memoryCapacity, storageTotals, usePools, vcpuCapacity } from '../nodes/queries';
import { Busiest } from './Busiest';
import { Alerts, HealthBadge, useHealth } from './Health';
import { isUp, NodeMap, ProjectMap } from './NodeMap';
import { pollUnlessDenied } from './polling';
import { Stat, Usage } from './Stat';
import { useOverviewVms, type OverviewVm } from './useOverviewVms';
import './overview.css';

export function Overview() {
  const project = useProject();
  const health = useHealth();
  const nodes = useQuery({
    queryKey: ['overview', 'nodes'],
    queryFn: () => listAll((query) => vmc.GET('/v1/nodes', { params: { query } })),
    ...pollUnlessDenied,
  });
  const seesNodes = !isDenied(nodes.error);
  const vms = useOverviewVms(nodes.data, seesNodes ? '' : project);
  return (
    <Page
      title="Overview"
      badge={<HealthBadge health={health} />}
      actions={
        project && (
          <LinkButton
            to={`/projects/${project}/new-vm`}
            variant="primary"
            icon={Plus}
            permission="vmc.vm.create"
            scope={`project/${project}`}
          >
            Create VM
          </LinkButton>
        )
      }
    >
      <Alerts health={health} vms={vms.data ?? []} />
      {seesNodes ? (
        <Loaded query={nodes}>
          {(all) => {
            const ready = all.filter((node) => isUp(node, health));
            return (
              <>
                <div className="stats">
                  <Stat label="Virtual machines" value={sum(all, (node) => node.vms).toLocaleString('en')}>
                    {ready.length} of {plural(all.length, 'node')} ready
                  </Stat>
                  <Usage
                    label="vCPUs allocated"
                    used={sum(ready, (node) => node.vcpus_claimed)}
                    limit={sum(ready, vcpuCapacity)}
                  />
                  <Usage
                    label="Memory allocated"
                    used={sum(ready, (node) => node.memory_bytes_claimed)}
                    limit={sum(ready, memoryCapacity)}
                    format={formatBytes}
                  />
                  <StorageUse />
                </div>
                <ErrorNotice error={vms.error} title="Cannot list the VMs" />
                <NodeMap nodes={all} health={health} vms={vms.data} />
                <Busiest vms={vms.data ?? []} listPage="/vms" />
              </>
            );
          }}
        </Loaded>
      ) : project ? (
        <Loaded query={vms}>{(all) => <ProjectOverview project={project} vms={all} />}</Loaded>
      ) : (
        <Card>
          <EmptyState
            icon={Folder}
            title="You are not in a project yet"
            description="Ask an administrator for a role in one."
          />
        </Card>
      )}
    </Page>
  );
}

function StorageUse() {
  const { used, total, allocated } = storageTotals(usePools().data ?? []);
  return (
    <Stat label="Local storage used" value={total ? formatBytes(used) : <None />}>
      {total > 0 && (
        <>
          <Meter label={`of ${formatBytes(total)}`} value={used} max={total} />
          <Link to="/storage">{formatBytes(allocated)} allocated</Link>
        </>
      )}
    </Stat>
  );
}

const QUOTAS = [
  ['vms', 'Virtual machines'],
  ['vcpus', 'vCPUs'],
  ['memory_bytes', 'Memory', formatBytes],
  ['disk_bytes', 'Root disks', formatBytes],
] as const;

/** For users who may not see the cluster's nodes. */
function ProjectOverview({ project, vms }: { project: string; vms: OverviewVm[] }) {
  const quota = useQuery({
    queryKey: ['quota', project],
    queryFn: () => unwrap(aegis.GET('/v1/projects/{project}/quotas', { params: { path: { project } } })),
  });
  return (
    <>
      <Loaded query={quota}>
        {({ resources }) => (
          <div className="stats">
            {QUOTAS.map(([kind, label, format]) => {
              const { used, limit } = resources.find((one) => one.kind === kind) ?? {};
              return used == null ? (
                <Stat key={kind} label={label} value={<None />}>
                  Not available now
                </Stat>
              ) : (
                <Usage key={kind} label={label} used={used} limit={limit} format={format} />
              );
            })}
          </div>
        )}
      </Loaded>
      <Section title={`VMs of ${project}`}>
        <ProjectMap vms={vms} />
      </Section>
      <Busiest vms={vms} listPage={`/projects/${project}/vms`} />
    </>
  );
}
