// The current usage of VMs and nodes, in tables and cards.
import type { Vmc } from '../../api/client';
import { Meter, type Column } from '../../kit';
import { formatBytes, formatPercent, formatRate } from '../../lib/format';

type Usage = Vmc['CurrentUsage'];
type Measured = { usage?: Usage };

const total = (a?: number | null, b?: number | null) => (a == null && b == null ? undefined : (a ?? 0) + (b ?? 0));

export const diskRate = (usage?: Usage) => total(usage?.disk_read_bytes_per_s, usage?.disk_written_bytes_per_s);
export const networkRate = (usage?: Usage) =>
  total(usage?.network_receive_bytes_per_s, usage?.network_transmit_bytes_per_s);

function usageColumn(
  header: string,
  value: (usage?: Usage) => number | null | undefined,
  format: (value: number) => string,
): Column<Measured> {
  return {
    header,
    secondary: true,
    align: 'right',
    width: '7em',
    isMeasurement: true,
    value: ({ usage }) => value(usage),
    cell: ({ usage }) => {
      const measured = value(usage);
      return measured != null && <span className="nowrap">{format(measured)}</span>;
    },
  };
}

export const USAGE_COLUMNS = {
  cpu: usageColumn('CPU use', (usage) => usage?.cpu_percent, formatPercent),
  memory: usageColumn('Memory use', (usage) => usage?.memory_used_bytes, formatBytes),
  disk: usageColumn('Disk I/O', diskRate, formatRate),
  network: usageColumn('Traffic', networkRate, formatRate),
};

export function UsageMeters({ usage }: { usage: Usage }) {
  const { cpu_percent, memory_percent, memory_used_bytes } = usage;
  return (
    <>
      {cpu_percent != null && <Meter label="CPU use" value={cpu_percent} max={100} text={formatPercent(cpu_percent)} />}
      {memory_percent != null && memory_used_bytes != null && (
        <Meter
          label="Memory use"
          value={memory_percent}
          max={100}
          text={`${formatBytes(memory_used_bytes)}, ${formatPercent(memory_percent)}`}
        />
      )}
    </>
  );
}
