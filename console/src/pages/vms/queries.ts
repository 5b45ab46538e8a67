// The lists that the VM forms choose from.
import { queryOptions, useQuery } from '@tanstack/react-query';
import { listAll, vmc, type Vmc } from '../../api/client';

function projectList<T>(
  name: string,
  page: (
    project: string,
    query: { limit: number; page_token?: string },
  ) => Promise<{ data?: { items: T[]; next_page_token?: string | null } }>,
) {
  return (project: string) =>
    queryOptions({ queryKey: ['vm-choices', name, project], queryFn: () => listAll((query) => page(project, query)) });
}

export const imagesQuery = projectList('images', (project, query) =>
  vmc.GET('/v1/projects/{project}/images', { params: { path: { project }, query } }),
);
export const volumesQuery = projectList('volumes', (project, query) =>
  vmc.GET('/v1/projects/{project}/volumes', { params: { path: { project }, query } }),
);
export const networksQuery = projectList('networks', (project, query) =>
  vmc.GET('/v1/projects/{project}/networks', { params: { path: { project }, query } }),
);
export const placementGroupsQuery = projectList('groups', (project, query) =>
  vmc.GET('/v1/projects/{project}/groups', { params: { path: { project }, query } }),
);
export const deviceMappingsQuery = projectList('device-mappings', (project, query) =>
  vmc.GET('/v1/projects/{project}/device-mappings', { params: { path: { project }, query } }),
);
const securityGroupsQuery = projectList('security-groups', (project, query) =>
  vmc.GET('/v1/projects/{project}/security-groups', { params: { path: { project }, query } }),
);

export const names = (items?: { name: string }[]) => [...new Set(items?.map(({ name }) => name))];

export const useSecurityGroups = (project: string) =>
  names([{ name: 'default' }, ...(useQuery(securityGroupsQuery(project)).data ?? [])]);

export const isIso = (image?: { kind?: string | null }) => image?.kind === 'iso' || image?.kind === 'hybrid_iso';

export const isKernel = (image: Vmc['ProjectImage']) => !!image.defaults?.kernel_image;

export const isContainerImage = (image?: Vmc['ProjectImage']) => !!image?.defaults?.container;

/** Whether a volume can be a copy of it. */
export const isVolumeSource = (image: Vmc['ProjectImage']) => !isKernel(image) && !isContainerImage(image);

export const isDiskImage = (image: Vmc['ProjectImage']) => isVolumeSource(image) && !isIso(image);
