import { useQuery } from '@tanstack/react-query';
import { useEffect } from 'react';
import { serviceUrl, type Vmc } from '../../api/client';
import { queryClient, vmsQuery } from '../../api/queries';
import type { Vm } from './vm';

const BATCH_MS = 250;
/** Longer lists rely on events, and are reloaded rarely. */
const LONG_LIST = 300;

/** A project's VMs, kept current by its event stream. */
export function useLiveVms(project: string) {
  useEffect(() => (project ? follow(project) : undefined), [project]);
  return useQuery({
    ...vmsQuery(project),
    enabled: !!project,
    refetchInterval: ({ state }) => ((state.data?.length ?? 0) > LONG_LIST ? 60_000 : 4000),
  });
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
    queryClient.setQueryData(
      queryKey,
      (vms) =>
        vms && [...new Map([...vms.map((vm) => [vm.id, vm] as const), ...changes]).values()].filter((vm) => !!vm),
    );
    changes.clear();
  }, BATCH_MS);
  return () => {
    source.close();
    clearInterval(timer);
  };
}
