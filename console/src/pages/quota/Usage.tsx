import { useQuery } from '@tanstack/react-query';
import { ChartColumn } from 'lucide-react';
import { listAll, vmc } from '../../api/client';
import { Badge, Section, Table, useSearchParam } from '../../kit';
import { formatBytes } from '../../lib/format';
import { VmLink, inPath } from '../shared';

const hours = (seconds: number) =>
  `${(seconds / 3600).toLocaleString('en', { minimumFractionDigits: 1, maximumFractionDigits: 1 })} h`;

export function Usage({ project }: { project: string }) {
  const { data, error, refetch } = useQuery({
    queryKey: ['usage', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/usage', { params: { ...inPath(project), query } })),
    refetchInterval: 60_000,
  });
  const all = data?.flatMap((vm) => vm.months.map((month) => ({ ...vm, ...month })));
  const months = [...new Set(all?.map((row) => row.month))].sort().reverse();
  const [chosen, setMonth] = useSearchParam('month');
  const month = months.includes(chosen) ? chosen : months[0];
  const rows = all?.filter((row) => row.month === month);
  const total = (seconds: (row: NonNullable<typeof rows>[number]) => number) =>
    hours(rows?.reduce((sum, row) => sum + seconds(row), 0) ?? 0);
  return (
    <Section
      title="Usage by VM"
      description={
        month &&
        `In ${month} (UTC), VMs ran for ${total((row) => row.on_s)} and used ${total((row) => row.cpu_s)} of CPU time.`
      }
    >
      <Table
        label="VMs"
        query={{ data: rows, error, refetch }}
        rowKey={(row) => row.id}
        empty={{
          icon: ChartColumn,
          title: 'No usage yet',
          description: 'Usage is recorded by calendar month, also for deleted VMs.',
        }}
        toolbar={
          month && (
            <select aria-label="Month" value={month} onChange={(event) => setMonth(event.target.value)}>
              {months.map((one) => (
                <option key={one}>{one}</option>
              ))}
            </select>
          )
        }
        columns={[
          {
            header: 'VM',
            value: (row) => row.name,
            cell: ({ name, gone_at }) =>
              gone_at ? (
                <>
                  {name} <Badge>deleted</Badge>
                </>
              ) : (
                <VmLink project={project} vm={name} />
              ),
          },
          { header: 'Size', secondary: true, cell: (row) => `${row.vcpus} vCPU, ${formatBytes(row.memory_bytes)}` },
          { header: 'Running', align: 'right', value: (row) => row.on_s, cell: (row) => hours(row.on_s) },
          { header: 'CPU time', align: 'right', value: (row) => row.cpu_s, cell: (row) => hours(row.cpu_s) },
          {
            header: 'Received',
            align: 'right',
            secondary: true,
            value: (row) => row.received_bytes,
            cell: (row) => formatBytes(row.received_bytes),
          },
          {
            header: 'Sent',
            align: 'right',
            secondary: true,
            value: (row) => row.sent_bytes,
            cell: (row) => formatBytes(row.sent_bytes),
          },
        ]}
      />
    </Section>
  );
}
