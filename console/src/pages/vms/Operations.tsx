import { useQuery } from '@tanstack/react-query';
import { listAll, vmc } from '../../api/client';
import { TaskTable } from '../tasks/TaskTable';
import type { Vm } from './vm';

export function Operations({ vm: { project, id } }: { vm: Vm }) {
  const query = useQuery({
    queryKey: ['vm-operations', project],
    queryFn: () =>
      listAll((page) => vmc.GET('/v1/projects/{project}/operations', { params: { path: { project }, query: page } })),
    select: (all) => all.filter(({ vm_id }) => vm_id === id).reverse(),
  });
  return <TaskTable query={query} />;
}
