import { useQuery } from '@tanstack/react-query';
import { aegis } from '../../api/client';
import { queryClient, vmsQuery } from '../../api/queries';
import { ConfirmDialog, ErrorNotice, Link, Loading, Notice, toast } from '../../kit';
import { cli } from '../../lib/command';
import { plural } from '../../lib/format';
import {
  databasesQuery,
  floatingIpsQuery,
  imagesQuery,
  inPath,
  loadBalancersQuery,
  networksQuery,
  projectPath,
  schedulesQuery,
  volumesQuery,
  zonesQuery,
  type Closable,
} from '../shared';

/** What the project still has. The API does not check this, and would leave it running but out of reach. */
async function contents(project: string) {
  const isOwn = (resource: { project?: string | null }) => resource.project === project;
  const kinds: [noun: string, page: string, items: Promise<unknown[]>][] = [
    ['VM', 'vms', queryClient.fetchQuery(vmsQuery(project))],
    ['volume', 'volumes', queryClient.fetchQuery(volumesQuery(project))],
    [
      'image',
      'images',
      queryClient.fetchQuery(imagesQuery(project)).then((all) => all.filter((image) => !image.public)),
    ],
    ['network', 'networks', queryClient.fetchQuery(networksQuery(project))],
    ['floating IP', 'floating-ips', queryClient.fetchQuery(floatingIpsQuery(project))],
    ['load balancer', 'load-balancers', queryClient.fetchQuery(loadBalancersQuery(project))],
    ['backup schedule', 'backups', queryClient.fetchQuery(schedulesQuery(project))],
    [
      'DNS zone',
      'dns',
      queryClient.fetchQuery(zonesQuery).then((all) => all.filter((zone) => zone.primary && isOwn(zone))),
    ],
    ['database', 'databases', queryClient.fetchQuery(databasesQuery).then((all) => all.filter(isOwn))],
  ];
  const counts = await Promise.all(
    kinds.map(async ([noun, page, items]) => ({ noun, page, count: (await items).length })),
  );
  return counts.filter(({ count }) => count > 0);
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
      loses={isEmpty ? ['Its role bindings'] : []}
      typeToConfirm={isEmpty ? project : undefined}
      disabled={!isEmpty}
      cli={cli('project', 'delete', project)}
      onSubmit={() =>
        aegis
          .DELETE('/v1/projects/{project}', { params: inPath(project) })
          .then(() => toast.success(`Deleted project ${project}`))
      }
    >
      {isPending && <Loading />}
      <ErrorNotice error={error} title="Cannot check that the project is empty" />
      {!!left?.length && (
        <Notice tone="warning" title="Delete its resources first">
          <ul>
            {left.map(({ noun, page, count }) => (
              <li key={page}>
                <Link to={projectPath(project, page)}>{plural(count, noun)}</Link>
              </li>
            ))}
          </ul>
        </Notice>
      )}
    </ConfirmDialog>
  );
}
