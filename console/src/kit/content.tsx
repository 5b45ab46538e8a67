import { Check, Copy } from 'lucide-react';
import { useState, type ReactNode } from 'react';
import { formatAge } from '../lib/format';
import { Button } from './Button';
import { toast } from './toast';

export type Tone = 'neutral' | 'success' | 'warning' | 'danger' | 'info';

/** `dot` marks a status; `busy` makes it pulse. */
export function Badge({
  tone = 'neutral',
  dot,
  busy,
  children,
}: {
  tone?: Tone;
  dot?: boolean;
  busy?: boolean;
  children: ReactNode;
}) {
  return (
    <span className={`badge ${tone}`}>
      {(dot || busy) && <span className={busy ? 'dot pulse' : 'dot'} />}
      {children}
    </span>
  );
}

export function Labels({ labels }: { labels?: Record<string, string> | null }) {
  const entries = Object.entries(labels ?? {});
  if (entries.length === 0) return <None />;
  return (
    <span className="labels">
      {entries.map(([key, value]) => (
        <code key={key} title={value}>
          {value ? `${key}=${value}` : key}
        </code>
      ))}
    </span>
  );
}

/** Stands for a missing value. */
export const None = () => <span className="muted">—</span>;

/** A relative time, from RFC 3339 or milliseconds since 1970. */
export function Time({ value }: { value?: string | number | null }) {
  const time = new Date(value ?? NaN);
  if (Number.isNaN(time.getTime())) return <None />;
  return (
    <time dateTime={time.toISOString()} title={time.toLocaleString()}>
      {formatAge(time)}
    </time>
  );
}

export function Properties({ items }: { items: ([label: string, value: ReactNode] | false | null | undefined)[] }) {
  return (
    <dl className="properties">
      {items
        .filter((item) => !!item)
        .map(([label, value]) => (
          <div key={label}>
            <dt>{label}</dt>
            <dd>{value == null || value === '' ? <None /> : value}</dd>
          </div>
        ))}
    </dl>
  );
}

interface MeterProps {
  label: string;
  value: number;
  max: number;
  /** Default: the percentage. */
  text?: string;
  /** Progress does not turn red when it is nearly full. */
  progress?: boolean;
}

export function Meter({ label, value, max, text, progress }: MeterProps) {
  const percent = Math.round(100 * Math.min(max > 0 ? value / max : Number(value > 0), 1));
  const tone = progress || percent < 80 ? '' : percent < 95 ? 'warning' : 'danger';
  return (
    <div className="meter">
      <span>{label}</span>
      <span className="muted">{text ?? `${max > 0 ? Math.round((100 * value) / max) : percent}%`}</span>
      <div role={progress ? 'progressbar' : 'meter'} aria-label={label} aria-valuenow={percent} aria-valuetext={text}>
        <div className={tone} style={{ width: `${percent}%` }} />
      </div>
    </div>
  );
}

export function CopyButton({ text, label = 'Copy' }: { text: string; label?: string }) {
  const [copied, setCopied] = useState(false);
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => {
        setCopied(true);
        setTimeout(() => setCopied(false), 1500);
      },
      (error: unknown) => toast.error('Copy failed', error),
    );
  return (
    <Button variant="ghost" small icon={copied ? Check : Copy} aria-label={copied ? 'Copied' : label} onClick={copy} />
  );
}

/** A short value with a copy button. */
export function Copyable({ text }: { text: string }) {
  return (
    <span className="copyable">
      <span className="mono">{text}</span>
      <CopyButton text={text} label={`Copy ${text}`} />
    </span>
  );
}

export function CodeBlock({ text }: { text: string }) {
  return (
    <div className="code-block">
      <pre tabIndex={0}>{text}</pre>
      <CopyButton text={text} />
    </div>
  );
}
