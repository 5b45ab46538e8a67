import { useQuery } from '@tanstack/react-query';
import { ListChecks } from 'lucide-react';
import { listAll, vmc, type Vmc } from '../../api/client';
import { Badge, Message, Table, Time } from '../../kit';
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
