import { keepPreviousData, useQuery } from '@tanstack/react-query';
import { ChartLine } from 'lucide-react';
import { useMemo } from 'react';
import type { Vmc } from '../../api/client';
import { Card, EmptyState, Loaded, RadioGroup, useSearchParam } from '../../kit';
import { formatBytes, formatPercent, formatRate, MIB } from '../../lib/format';
import { Graph, type GraphProps } from './Graph';
import './metrics.css';

type Point = Vmc['MetricPoint'];

interface Chart extends Pick<GraphProps, 'labels' | 'format' | 'binary'> {
  top: (point: Point) => number;
  title: string;
  values: (point: Point) => (number | null | undefined)[];
}

const share = (used: Point['cpus'], cpus: Point['cpus']) => (cpus && used != null ? (100 * used) / cpus : null);

const CHARTS: Chart[] = [
  {
    title: 'CPU',
    top: () => 100,
    labels: ['Used', 'Waiting for a host CPU'],
    format: formatPercent,
    values: ({ cpus, cpus_used, cpus_waiting }) => [share(cpus_used, cpus), share(cpus_waiting, cpus)],
  },
  {
    title: 'Memory',
    top: (point) => point.memory_size_bytes ?? MIB,
    labels: ['Used', 'Host memory'],
    format: formatBytes,
    binary: true,
    values: (point) => [point.memory_used_bytes, point.host_memory_bytes],
  },
  {
    title: 'Disk',
    top: () => MIB,
    labels: ['Read', 'Written'],
    format: formatRate,
    binary: true,
    values: (point) => [point.disk_read_bytes_per_s, point.disk_written_bytes_per_s],
  },
  {
    title: 'Disk requests',
    top: () => 10,
    labels: ['Reads', 'Writes'],
    format: (perSecond) => `${Number(perSecond.toFixed(1))}/s`,
    values: (point) => [point.disk_reads_per_s, point.disk_writes_per_s],
  },
  {
    title: 'Network',
    top: () => MIB / 16,
    labels: ['Received', 'Sent'],
    format: formatRate,
    binary: true,
    values: (point) => [point.network_receive_bytes_per_s, point.network_transmit_bytes_per_s],
  },
];

const RANGES = [
  { value: '600', label: '10 minutes' },
  { value: '3600', label: '1 hour' },
  { value: '86400', label: '1 day' },
  { value: '604800', label: '1 week' },
  { value: '2592000', label: '30 days' },
];

/** The period ends now. It is widened to include every point, because the browser's clock may be wrong. */
function withPeriod(history: Vmc['MetricHistory'], seconds: number) {
  const to = Math.max(Date.now() / 1000, history.points.at(-1)?.time_s ?? 0);
  return { ...history, from: Math.min(to - seconds, history.points[0]?.time_s ?? to), to };
}

/** The graphs of a VM or a node. */
export function Metrics({
  queryKey,
  load,
}: {
  queryKey: unknown[];
  load: (since_s: number) => Promise<Vmc['MetricHistory']>;
}) {
  const [chosen, setRange] = useSearchParam('range');
  const range = RANGES.find(({ value }) => value === chosen)?.value ?? '3600';
  const query = useQuery({
    queryKey: [...queryKey, 'metrics', range],
    queryFn: async () => withPeriod(await load(Number(range)), Number(range)),
    placeholderData: keepPreviousData,
  });
  return (
    <>
      <RadioGroup label="Time range" options={RANGES} value={range} onChange={setRange} />
      <Loaded query={query}>
        {(history) =>
          history.points.length < 2 ? (
            <Card>
              <EmptyState
                icon={ChartLine}
                title="Not enough samples yet"
                description={`This range has one point every ${history.step_s < 120 ? `${history.step_s} seconds` : `${history.step_s / 60} minutes`}.`}
              />
            </Card>
          ) : (
            <div className="graphs">
              {CHARTS.map((chart) => (
                <ChartCard key={chart.title} chart={chart} history={history} />
              ))}
            </div>
          )
        }
      </Loaded>
    </>
  );
}

function ChartCard({
  chart,
  history: { points, step_s, from, to },
}: {
  chart: Chart;
  history: ReturnType<typeof withPeriod>;
}) {
  // Only VMs have the second series of some charts.
  const seriesCount = points.some((point) => chart.values(point)[1] != null) ? chart.labels.length : 1;
  const labels = useMemo(() => chart.labels.slice(0, seriesCount), [chart, seriesCount]);
  const data = useMemo((): GraphProps['data'] => {
    // An empty point after each gap breaks the line there.
    const all = points.flatMap((point, index): Point[] =>
      (points[index + 1]?.time_s ?? 0) > point.time_s + 2 * step_s
        ? [point, { time_s: point.time_s + step_s }]
        : [point],
    );
    return [
      all.map((point) => point.time_s),
      ...labels.map((_, index) => all.map((point) => chart.values(point)[index] ?? null)),
    ];
  }, [chart, labels, points, step_s]);
  return (
    <Card title={chart.title}>
      <Graph
        data={data}
        from={from}
        to={to}
        top={Math.max(...points.map(chart.top))}
        labels={labels}
        format={chart.format}
        binary={chart.binary}
      />
    </Card>
  );
}
