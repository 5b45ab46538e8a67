import { useQuery } from '@tanstack/react-query';
import { aegis, unwrap } from '../../api/client';
import { ConfirmDialog, ErrorNotice, Link, Loading, Notice, toast } from '../../kit';
import { cli } from '../../lib/command';
import { inPath, projectPath, type Closable } from '../shared';

/** The pages of resources, by kind. */
const PAGES: Record<string, string | undefined> = {
  vms: 'vms',
  volumes: 'volumes',
  images: 'images',
  networks: 'networks',
  floating_ips: 'floating-ips',
  load_balancers: 'load-balancers',
  backup_schedules: 'backups',
  dns_zones: 'dns',
  dns_names: 'dns',
  databases: 'databases',
};

/** What keeps the project from being deleted. */
async function contents(project: string) {
  const quotas = await unwrap(aegis.GET('/v1/projects/{project}/quotas', { params: inPath(project) }));
  return quotas.resources.filter((resource) => resource.blocks_deletion && resource.used);
}

export function DeleteProject({ project, onClose }: { project: string } & Closable) {
  const {
    data: left,
    error,
    isPending,
  } = useQuery({ queryKey: ['project-contents', project], queryFn: () => contents(project), gcTime: 0 });
  const isEmpty = left?.length === 0 && !error;
  return (
    <ConfirmDialog
      title={`Delete project ${project}`}
      submitLabel="Delete project"
      onClose={onClose}
      loses={isEmpty ? ['All access to it, until it is restored'] : []}
      typeToConfirm={isEmpty ? project : undefined}
      disabled={!isEmpty}
      cli={cli('project', 'delete', project)}
      onSubmit={() =>
        aegis
          .DELETE('/v1/projects/{project}', { params: { ...inPath(project), query: { force: false } } })
          .then(() => toast.success(`Deleted project ${project}`))
      }
    >
      {isPending && <Loading />}
      <ErrorNotice error={error} title="Cannot check that the project is empty" />
      {!!left?.length && (
        <Notice tone="warning" title="Delete its resources first">
          <ul>
            {left.map(({ kind, description, used }) => (
              <li key={kind}>
                <Link to={projectPath(project, PAGES[kind] ?? 'quota')}>
                  {used} {used === 1 ? description.replace(/ies$/, 'y').replace(/s$/, '') : description}
                </Link>
              </li>
            ))}
          </ul>
        </Notice>
      )}
    </ConfirmDialog>
  );
}
