import type { ReactNode } from 'react';
import { Meter } from '../../kit';

export function Stat({ label, value, children }: { label: string; value: ReactNode; children: ReactNode }) {
  return (
    <div className="card stat" role="group" aria-label={label}>
      <span className="muted">{label}</span>
      <strong>{value}</strong>
      <div className="muted">{children}</div>
    </div>
  );
}

export function Usage({
  label,
  used,
  limit,
  format = (count) => count.toLocaleString('en'),
}: {
  label: string;
  used: number;
  limit?: number | null;
  
  format?: (value: number) => string;
}) {
  return (
    <Stat label={label} value={format(used)}>
      {limit == null ? (
        'No limit'
      ) : (
        <Meter label={`of ${format(limit)}`} value={used} max={limit}  />
      )}
    </Stat>
  );
}
