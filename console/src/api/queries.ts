import { QueryCache, QueryClient, queryOptions } from '@tanstack/react-query';
import { aegis, listAll, signInUrl, unwrap, vmc } from './client';
import { isDenied, isKind } from './errors';

/** The last error of each query that has never had data. */
const lastErrors = new WeakMap<object, Error>();

export const queryClient = new QueryClient({
  queryCache: new QueryCache({
    onError(error, query) {
      lastErrors.set(query, error);
      if (isKind(error, 'unauthenticated')) location.assign(signInUrl());
    },
  }),
  defaultOptions: {
    queries: {
      staleTime: 2000,
      refetchInterval: 10_000,
      // The cluster may be reachable while the browser believes that it is offline.
      networkMode: 'always',
      retry: (failures, error) => failures < 1 && isKind(error, 'unavailable'),
    },
  },
});

// Each poll of a query without data clears its error, so that pages would alternate between the error and the loading state.
queryClient.getQueryCache().subscribe((event) => {
  if (event.type !== 'updated' || event.action.type !== 'fetch') return;
  const error = lastErrors.get(event.query);
  if (error && event.query.state.data === undefined) event.query.setState({ status: 'error', error });
});

/** Refetches everything on screen. Forms, confirmations and actions call it after a change. */
export const refresh = () => queryClient.invalidateQueries();

export const whoamiQuery = queryOptions({
  queryKey: ['whoami'],
  queryFn: () => unwrap(aegis.GET('/v1/whoami')),
  staleTime: 30_000,
  refetchInterval: 30_000,
});

export const vmsQuery = (project: string) =>
  queryOptions({
    queryKey: ['vms', project],
    queryFn: () => listAll((query) => vmc.GET('/v1/projects/{project}/vms', { params: { path: { project }, query } })),
  });

const PROJECTS_AT_ONCE = 4;

/** Joins the lists of several projects. Those that the user may not read, or that were just deleted, are left out. */
export async function acrossProjects<T>(projects: string[], list: (project: string) => Promise<T[]>): Promise<T[]> {
  const queue = projects.entries();
  const lists: T[][] = [];
  async function work() {
    for (const [index, project] of queue) {
      lists[index] = await list(project).catch((error: unknown) => (isDenied(error) ? [] : Promise.reject(error)));
    }
  }
  await Promise.all(Array.from({ length: PROJECTS_AT_ONCE }, work));
  return lists.flat();
}

export const allVmsQuery = (projects: string[]) =>
  queryOptions({
    queryKey: ['all-vms', projects],
    queryFn: () => acrossProjects(projects, (project) => queryClient.fetchQuery(vmsQuery(project))),
    // A larger cluster is polled less often.
    refetchInterval: ({ state }) => 4000 + 500 * projects.length + 10 * (state.data?.length ?? 0),
  });

export const profileQuery = queryOptions({
  queryKey: ['profile'],
  queryFn: () => unwrap(aegis.GET('/v1/whoami/profile')),
  refetchInterval: false,
});
