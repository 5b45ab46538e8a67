import { queryOptions, useQuery } from '@tanstack/react-query';
import { aegis, listAll } from '../../api/client';
import { inPath } from '../shared';

export const usersQuery = queryOptions({
  queryKey: ['users'],
  queryFn: () => listAll((query) => aegis.GET('/v1/users', { params: { query } })),
});

export const groupsQuery = queryOptions({
  queryKey: ['groups'],
  queryFn: () => listAll((query) => aegis.GET('/v1/groups', { params: { query } })),
});

export const rolesQuery = queryOptions({
  queryKey: ['roles'],
  queryFn: () => listAll((query) => aegis.GET('/v1/roles', { params: { query } })),
});

export const bindingsQuery = (on: string) =>
  queryOptions({
    queryKey: ['bindings', on],
    queryFn: () => listAll((query) => aegis.GET('/v1/bindings', { params: { query: { ...query, on } } })),
  });

export const deniesQuery = (on: string) =>
  queryOptions({
    queryKey: ['denies', on],
    queryFn: () => listAll((query) => aegis.GET('/v1/denies', { params: { query: { ...query, on } } })),
  });

export const organisationsQuery = queryOptions({
  queryKey: ['organisations'],
  queryFn: () => listAll((query) => aegis.GET('/v1/organisations', { params: { query } })),
});

export const foldersQuery = (organisation: string) =>
  queryOptions({
    queryKey: ['folders', organisation],
    queryFn: () =>
      listAll((query) =>
        aegis.GET('/v1/organisations/{organisation}/folders', { params: { path: { organisation }, query } }),
      ),
  });

export const serviceAccountsQuery = (project: string) =>
  queryOptions({
    queryKey: ['service-accounts', project],
    queryFn: () =>
      listAll((query) =>
        aegis.GET('/v1/projects/{project}/service-accounts', { params: { ...inPath(project), query } }),
      ),
  });

/** The built-in roles, and the custom ones if the user may list them. */
export const useRoleNames = () => useQuery(rolesQuery).data?.map(({ name }) => name) ?? ['viewer', 'operator', 'admin'];
