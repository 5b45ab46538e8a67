import { toast } from '../kit/toast';
import { unwrap, vmc, type Vmc } from './client';
import { isKind } from './errors';
import { refresh } from './queries';

const MAX_UNAVAILABLE = 20;

/** Waits for a PlasmaVMC operation to end, and throws if it failed. */
export async function waitForOperation(
  project: string,
  id: string,
  onProgress?: (operation: Vmc['Operation']) => void,
): Promise<Vmc['Operation']> {
  const params = { path: { project, operation: id } };
  for (let delay = 300, unavailable = 0; ; delay = Math.min(delay * 1.5, 2000)) {
    try {
      const operation = await unwrap(vmc.GET('/v1/projects/{project}/operations/{operation}', { params }));
      if (operation.state === 'done') return operation;
      if (operation.state === 'failed') throw new Error(operation.error ?? 'the operation failed');
      unavailable = 0;
      onProgress?.(operation);
    } catch (error) {
      if (!isKind(error, 'unavailable') || ++unavailable > MAX_UNAVAILABLE) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, delay));
  }
}

/** Shows an operation's progress and result in a toast. `title` is a noun phrase or command, such as "Start web". */
export function trackOperation(project: string, id: string | null | undefined, title: string): void {
  if (!id) return toast.success(title);
  const progress = toast.progress(title);
  waitForOperation(project, id, (now) => progress.update(now.error ?? now.detail ?? now.steps.at(-1)?.name))
    .then(() => progress.done(), progress.fail)
    .finally(refresh);
}

export const isActive = ({ state }: Vmc['Operation']) => state === 'pending' || state === 'running';

/** A page of the operations of a project, or without one of the cluster, newest first. */
export function operationsPage(project: string | undefined, page_token?: string) {
  const query = { limit: 50, newest_first: true, page_token };
  return unwrap(project ? vmc.GET('/v1/projects/{project}/operations', { params: { path: { project }, query } }) : vmc.GET('/v1/operations', { params: { query } }));
}
