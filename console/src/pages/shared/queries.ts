// Lists that several areas need.
import { queryOptions } from '@tanstack/react-query';
import { aegis, db, dns, kindling, listAll, unwrap, vmc } from '../../api/client';

export const inPath = (project: string) => ({ path: { project } });

/** Like `listAll`, for a list whose items are not called `items`. */
export function listAllOf<Body extends { next_page_token?: string | null }, T>(
  page: (query: { limit: number; page_token?: string }) => Promise<{ data?: Body }>,
  items: (body: Body) => T[],
): Promise<T[]> {
  return listAll(async (query) => {
    const body = await unwrap(page(query));
    return { data: { items: items(body), next_page_token: body.next_page_token } };
  });
}

export const projectsQuery = queryOptions({
  queryKey: ['projects'],
  queryFn: () => listAll((query) => aegis.GET('/v1/projects', { params: { query } })),
});

export const nodesQuery = queryOptions({
  queryKey: ['nodes'],
  queryFn: () => listAll((query) => vmc.GET('/v1/nodes', { params: { query } })),
  refetchInterval: 3000,
});

export const machinesQuery = queryOptions({
  queryKey: ['machines'],
  queryFn: () =>
    listAllOf(
      (query) => kindling.GET('/v1/machines', { params: { query } }),
      (body) => body.machines,
    ),
  // A cluster without Kindling is not asked again.
  refetchInterval: ({ state }) => (state.data ? 10_000 : false),
  retryOnMount: false,
});

export const zonesQuery = queryOptions({
  queryKey: ['zones'],
  queryFn: () =>
    listAllOf(
      (query) => dns.GET('/v1/zones', { params: { query } }),
      (body) => body.zones,
    ),
});

export const databasesQuery = queryOptions({
  queryKey: ['databases'],
  queryFn: () => listAll((query) => db.GET('/v1/databases', { params: { query } })),
});

export const imagesQuery = (project: string) =>
  queryOptions({
    queryKey: ['images', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/images', { params: { ...inPath(project), query } })),
  });

export const volumesQuery = (project: string) =>
  queryOptions({
    queryKey: ['volumes', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/volumes', { params: { ...inPath(project), query } })),
  });

export const networksQuery = (project: string) =>
  queryOptions({
    queryKey: ['networks', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/networks', { params: { ...inPath(project), query } })),
  });

export const offeredBridgesQuery = (project: string) =>
  queryOptions({
    queryKey: ['offered-bridges', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/bridged-networks', { params: { ...inPath(project), query } })),
  });

export const securityGroupsQuery = (project: string) =>
  queryOptions({
    queryKey: ['security-groups', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/security-groups', { params: { ...inPath(project), query } })),
  });

export const schedulesQuery = (project: string) =>
  queryOptions({
    queryKey: ['backup-schedules', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/backup-schedules', { params: { ...inPath(project), query } })),
  });

/** The targets that a project may use, or without a project all of them. */
export const targetsQuery = (project?: string) =>
  queryOptions({
    queryKey: ['backup-targets', project],
    queryFn: () =>
      listAll((query) =>
        project
          ? vmc.GET('/v1/projects/{project}/backup-targets', { params: { ...inPath(project), query } })
          : vmc.GET('/v1/backup-targets', { params: { query } }),
      ),
  });

export const floatingIpsQuery = (project: string) =>
  queryOptions({
    queryKey: ['floating-ips', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/floating-ips', { params: { ...inPath(project), query } })),
  });

export const loadBalancersQuery = (project: string) =>
  queryOptions({
    queryKey: ['load-balancers', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/load-balancers', { params: { ...inPath(project), query } })),
  });

/** The pools that a project may use, or without a project all of them. */
export const poolsQuery = (project?: string) =>
  queryOptions({
    queryKey: ['ip-pools', project],
    queryFn: () =>
      listAll((query) =>
        project
          ? vmc.GET('/v1/projects/{project}/ip-pools', { params: { ...inPath(project), query } })
          : vmc.GET('/v1/ip-pools', { params: { query } }),
      ),
  });

export const catalogQuery = queryOptions({
  queryKey: ['image-catalog'],
  queryFn: () => listAll((query) => vmc.GET('/v1/image-catalog', { params: { query } })),
  refetchInterval: false,
});
