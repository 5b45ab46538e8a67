import { useQuery } from '@tanstack/react-query';
import { useEffect } from 'react';
import { serviceUrl, type Vmc } from '../../api/client';
import { queryClient, vmsQuery } from '../../api/queries';
import type { Vm } from './vm';

const BATCH_MS = 250;
/** Events keep a list current, except for the usage. A longer list is reloaded less often. */
const reloadMs = (length: number) => Math.min(4000 + 10 * length, 60_000);

/** A project's VMs, kept current by its event stream. */
export function useLiveVms(project: string) {
  useEffect(() => (project ? follow(project) : undefined), [project]);
  return useQuery({
    ...vmsQuery(project),
    enabled: !!project,
    refetchInterval: ({ state }) => reloadMs(state.data?.length ?? 0),
  });
}

function withChanges(vms: Vm[], changes: Map<string, Vm | null>): Vm[] {
  const byId = new Map(vms.map((vm) => [vm.id, vm]));
  for (const [id, vm] of changes) {
    // An event has neither the usage nor the floating IPs.
    const { usage, floating_ips } = byId.get(id) ?? {};
    if (vm) byId.set(id, { ...vm, floating_ips, usage: vm.state === 'running' ? usage : undefined });
    else byId.delete(id);
  }
  return [...byId.values()];
}

function follow(project: string) {
  const { queryKey } = vmsQuery(project);
  const source = new EventSource(serviceUrl('plasmavmc', `/v1/projects/${encodeURIComponent(project)}/events`));
  // By id; null for a deleted VM.
  const changes = new Map<string, Vm | null>();
  source.onmessage = ({ data }: MessageEvent<string>) => {
    if (!data) return;
    const event = JSON.parse(data) as Vmc['Event'];
    if (event === 'reset') {
      changes.clear();
      void queryClient.invalidateQueries({ queryKey });
    } else if ('vm' in event) changes.set(event.vm.id, event.vm);
    else if ('gone' in event) changes.set(event.gone, null);
  };
  const timer = setInterval(() => {
    // A list that is being loaded would overwrite newer events.
    if (changes.size === 0 || queryClient.isFetching({ queryKey })) return;
    queryClient.setQueryData(queryKey, (vms) => vms && withChanges(vms, changes));
    changes.clear();
  }, BATCH_MS);
  return () => {
    source.close();
    clearInterval(timer);
  };
}
