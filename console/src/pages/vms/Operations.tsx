import { useQuery } from '@tanstack/react-query';
import { ListChecks } from 'lucide-react';
import { listAll, vmc, type Vmc } from '../../api/client';
import { Badge, Message, Table, Time } from '../../kit';
import type { Vm } from './vm';

const TONES = { pending: 'neutral', running: 'info', done: 'success', failed: 'danger' } as const;

function duration({ created_at, ended_at }: Vmc['Operation']) {
  return ended_at && `${((Date.parse(ended_at) - Date.parse(created_at)) / 1000).toFixed(1)} s`;
}

export function Operations({ vm: { project, id } }: { vm: Vm }) {
  const query = useQuery({
    queryKey: ['vm-operations', project],
    queryFn: () =>
      listAll((page) => vmc.GET('/v1/projects/{project}/operations', { params: { path: { project }, query: page } })),
    select: (all) => all.filter(({ vm_id }) => vm_id === id).reverse(),
  });
  return (
    <Table
      label="operations"
      query={query}
      rowKey={(operation) => operation.id}
      columns={[
        { header: 'Operation', filter: true, value: ({ kind }) => kind.replaceAll('_', ' ') },
        {
          header: 'State',
          filter: true,
          value: ({ state }) => state,
          cell: ({ state }) => (
            <Badge tone={TONES[state]} dot>
              {state}
            </Badge>
          ),
        },
        {
          header: 'Detail',
          secondary: true,
          cell: ({ error, detail, steps }) => (
            <Message text={error ?? detail ?? steps.map(({ name }) => name).join(' → ')} />
          ),
        },
        { header: 'Requested by', secondary: true, value: ({ who }) => who },
        { header: 'Duration', secondary: true, align: 'right', cell: duration },
        {
          header: 'Started',
          value: ({ created_at }) => created_at,
          cell: ({ created_at }) => <Time value={created_at} />,
        },
      ]}
      empty={{ icon: ListChecks, title: 'No recent operations', description: 'Operations are kept for a week.' }}
    />
  );
}
