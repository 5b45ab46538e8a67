import { QueryCache, QueryClient, queryOptions } from '@tanstack/react-query';
import { aegis, listAll, signInUrl, unwrap, vmc } from './client';
import { isKind } from './errors';

export const queryClient = new QueryClient({
  queryCache: new QueryCache({
    onError(error) {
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
