import { useQuery } from '@tanstack/react-query';
import { unwrap, vmc, type Vmc } from '../../api/client';
import type { QueryState } from '../../kit';
import { sum } from '../../lib/format';
import { useLiveVms } from '../vms/useLiveVms';
import type { Vm } from '../vms/vm';
import { POLL_MS } from './polling';

export type OverviewVm = Pick<Vm, keyof Vmc['VmOverview']>;

const VMS_PER_POLL_INTERVAL = 1000;

/** The VMs that the server chooses from the whole cluster, or all those of `project` for a user who may not see the nodes. */
export function useOverviewVms(nodes: Vmc['Node'][] | undefined, project: string): QueryState<OverviewVm[]> {
  const vmCount = sum(nodes ?? [], (node) => node.vms);
  const ofCluster = useQuery({
    queryKey: ['overview', 'vms'],
    queryFn: async () => (await unwrap(vmc.GET('/v1/overview'))).vms,
    enabled: !!nodes && !project,
    // Larger clusters are polled less often, so that an open overview costs them about the same.
    refetchInterval: POLL_MS * Math.ceil(vmCount / VMS_PER_POLL_INTERVAL || 1),
  });
  const ofProject = useLiveVms(project);
  return project ? ofProject : ofCluster;
}
