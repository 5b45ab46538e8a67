// When backups run and how many are kept, for schedules of VMs and of the cluster.
import type { Vmc } from '../../api/client';
import { NumberField } from '../../kit';
import { flag } from '../../lib/command';
import { SuggestField } from '../shared';

export type Retention = Vmc['BackupRetention'];

const PERIODS = ['last', 'hourly', 'daily', 'weekly', 'monthly', 'yearly'] as const;

export const DEFAULT_RETENTION: Retention = { keep_daily: 7, keep_weekly: 4, keep_monthly: 6 };

export const RESTORE_WARNING =
  'The cluster was restored, so this retention may be outdated. Once you save it, it also deletes backups from before the restore.';

/** An update leaves omitted periods as they are, so empty ones must be sent as 0. */
export const withZeros = (retention: Retention): Retention =>
  Object.fromEntries(PERIODS.map((period) => [`keep_${period}`, retention[`keep_${period}`] ?? 0]));

export const retentionFlags = (retention: Retention) =>
  PERIODS.map((period) => flag(`keep-${period}`, retention[`keep_${period}`]));

export function describeRetention(retention: Retention = {}, keepAllBefore?: string | null) {
  const kept = PERIODS.flatMap((period) => {
    const count = retention[`keep_${period}`];
    return count ? [period === 'last' ? `last ${count}` : `${count} ${period}`] : [];
  }).join(', ');
  if (!kept) return 'all';
  return keepAllBefore ? `${kept}; all from before the cluster's restore, until you set the retention again` : kept;
}

export function RetentionField({ value, onChange }: { value: Retention; onChange: (value: Retention) => void }) {
  return (
    <fieldset className="field">
      <legend>Backups to keep</legend>
      <div className="field-grid">
        {PERIODS.map((period) => (
          <NumberField
            key={period}
            label={period.charAt(0).toUpperCase() + period.slice(1)}
            value={value[`keep_${period}`] || undefined}
            onChange={(count) => onChange({ ...value, [`keep_${period}`]: count })}
          />
        ))}
      </div>
      <small>Each run deletes the schedule’s older backups. Leave all empty to keep everything.</small>
    </fieldset>
  );
}

export function WhenField(field: { value: string; onChange: (value: string) => void }) {
  return (
    <SuggestField
      label="When (UTC)"
      required
      suggestions={['hourly', 'daily', 'daily 02:30', 'weekly']}
      hint="hourly, daily, weekly, “daily 02:30”, or cron fields such as “30 2 * * mon-fri”."
      {...field}
    />
  );
}
