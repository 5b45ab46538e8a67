import { useQuery } from '@tanstack/react-query';
import { Folder, Plus } from 'lucide-react';
import { listAll, unwrap, vmc } from '../../api/client';
import { Card, EmptyState, LinkButton, Loaded, Page, Section, useProject } from '../../kit';
import { formatBytes, plural } from '../../lib/format';
import { useLiveVms } from '../vms/useLiveVms';
import type { Vm } from '../vms/vm';
import { Alerts, HealthBadge, useHealth } from './Health';
import { pollUnlessDenied } from './polling';
import { isUp, NodeMap, ProjectMap } from './NodeMap';
import { Stat, Usage } from './Stat';
import './overview.css';



export function Overview() {
  const project = useProject();
  const vms = useLiveVms(project);
  const health = useHealth();
  const nodes = useQuery({
    queryKey: ['overview', 'nodes'],
    queryFn: () => listAll((query) => vmc.GET('/v1/nodes', { params: { query } })),
    ...pollUnlessDenied,
  });
  const seesNodes = !isDenied(nodes.error);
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
                    label="Memory allocated" used={sum(ready, (node) => node.memory_bytes_claimed)}
                    limit={sum(ready, memoryCapacity)}
                    format={formatBytes}
                  />
                  <StorageUse />
                </div>
                <NodeMap nodes={all} health={health} liveVms={vms.data ?? []} />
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
return <Stat label="Local storage used" value={total ? formatBytes(used) : <None />}>
{total > 0 && <><Meter label={`of ${formatBytes(total)}`} value={used} max={total} /><Link to="/storage">{formatBytes(allocated)} allocated</Link></>}
</Stat>;
}

/** For users who may not see the cluster's nodes. */
function ProjectOverview({ project, vms }: { project: string; vms: Vm[] }) {
  const quota = useQuery({
    queryKey: ['overview', 'quota', project],
    queryFn: () => unwrap(vmc.GET('/v1/projects/{project}/quota', { params: { path: { project } } })),
  });
  return (
    <>
      <Loaded query={quota}>
        {({ limits, ...used }) => (
          <div className="stats">
            <Usage label="Virtual machines" used={used.vms_used} limit={limits.vms} />
            <Usage label="vCPUs" used={used.vcpus_used} limit={limits.vcpus} />
            <Usage label="Memory" used={used.memory_bytes_used} limit={limits.memory_bytes} format={formatBytes} />
            <Usage label="Disk" used={used.disk_bytes_used} limit={limits.disk_bytes} format={formatBytes} />
          </div>
        )}
      </Loaded>
      <Section title={`VMs of ${project}`}>
        <ProjectMap vms={vms} />
      </Section>
    </>
  );
}
