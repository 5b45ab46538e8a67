import { toast } from '../kit/toast';
import { unwrap, vmc, type Vmc } from './client';
import { isOutage } from './errors';
import { refresh } from './queries';

/** Long enough for a reboot of the only control-plane node. */
const MAX_OUTAGE_MS = 30 * 60_000;

/** Waits for a PlasmaVMC operation to end. An outage of the API does not end it. */
async function waitForOperation(
  project: string,
  id: string,
  report: (progress?: string) => void,
): Promise<Vmc['Operation']> {
  const params = { path: { project, operation: id } };
  for (let delay = 300, outageMs = 0; ; delay = Math.min(delay * 1.5, 2000)) {
    try {
      const operation = await unwrap(vmc.GET('/v1/projects/{project}/operations/{operation}', { params }));
      if (!isActive(operation)) return operation;
      outageMs = 0;
      report(operation.error ?? operation.detail ?? operation.steps.at(-1)?.name);
    } catch (error) {
      outageMs += delay;
      if (!isOutage(error) || outageMs > MAX_OUTAGE_MS) throw error;
      report('Waiting for the cluster to respond');
    }
    await new Promise((resolve) => setTimeout(resolve, delay));
  }
}

/** Shows an operation's progress and result in a toast. `title` is a noun phrase or command, such as "Start web". */
export function trackOperation(project: string, id: string | null | undefined, title: string): void {
  if (!id) return toast.success(title);
  const progress = toast.progress(title);
  waitForOperation(project, id, progress.update)
    .then(
      ({ state, error }) => (state === 'done' ? progress.done() : progress.fail(error ?? 'the operation failed')),
      (error: Error) => progress.fail(`its result is unknown: ${error.message}. It may still finish; see Tasks`),
    )
    .finally(refresh);
}

export const isActive = ({ state }: Vmc['Operation']) => state === 'pending' || state === 'running';

/** A page of the operations of a project, or without one of the cluster, newest first. */
export function operationsPage(project: string | undefined, page_token?: string) {
  const query = { limit: 50, newest_first: true, page_token };
  return unwrap(
    project
      ? vmc.GET('/v1/projects/{project}/operations', { params: { path: { project }, query } })
      : vmc.GET('/v1/operations', { params: { query } }),
  );
}
