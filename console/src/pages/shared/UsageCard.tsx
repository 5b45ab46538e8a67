import type { Vmc } from '../../api/client';
import { Card, LinkButton, Properties } from '../../kit';
import { formatBytes, formatRate } from '../../lib/format';
import { UsageMeters } from './usage';

const inAndOut = (first: number | null | undefined, firstLabel: string, second: typeof first, secondLabel: string) =>
  first != null && second != null ? `${formatRate(first)} ${firstLabel}, ${formatRate(second)} ${secondLabel}` : null;

/** The latest sample of a running VM or a node. Its page must have a tab `metrics`. */
export function UsageCard({ usage }: { usage?: Vmc['CurrentUsage'] }) {
  const history = (
    <LinkButton small to="." search={{ tab: 'metrics' }}>
      History
    </LinkButton>
  );
  return (
    <Card title="Current use" actions={history}>
      {usage ? (
        <>
          <UsageMeters usage={usage} />
          <Properties
            items={[
              usage.host_memory_bytes != null && ['Host memory', formatBytes(usage.host_memory_bytes)],
              ['Disk I/O', inAndOut(usage.disk_read_bytes_per_s, 'read', usage.disk_written_bytes_per_s, 'written')],
              ['Traffic', inAndOut(usage.network_receive_bytes_per_s, 'in', usage.network_transmit_bytes_per_s, 'out')],
            ]}
          />
        </>
      ) : (
        <p className="muted">There is no recent sample. One is taken every 10 seconds.</p>
      )}
    </Card>
  );
}
