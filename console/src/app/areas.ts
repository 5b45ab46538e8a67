import type { Area } from './area';

const areas = Object.values(import.meta.glob<Area>('../pages/*/area.ts', { eager: true, import: 'default' }));

export const pages = areas.flatMap((area) => area.pages);
export const commands = areas.flatMap((area) => area.commands ?? []);
export const navigation = pages
  .flatMap(({ path, nav }) => (nav ? [{ path, ...nav }] : []))
  .sort((a, b) => a.order - b.order);

export const inProject = (path: string, project: string) => path.replace('$project', encodeURIComponent(project));
