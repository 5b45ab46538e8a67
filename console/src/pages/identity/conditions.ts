const clock = (minutes: number) => new Date(minutes * 60_000).toISOString().slice(11, 16);
const minutesOf = (time = '') => Number(time.slice(0, 2)) * 60 + Number(time.slice(3));
const HOURS = String.raw`([01]\d|2[0-3]):[0-5]\d-([01]\d|2[0-3]):[0-5]\d`;

/** When a role binding applies, or a deny policy does not. */
export const CONDITIONS: Settings<Aegis['Condition']> = {
  not_before_s: { label: 'Starts', kind: 'time', flag: 'not-before' },
  not_after_s: { label: 'Expires', kind: 'time', flag: 'not-after' },
  networks: { label: 'Only from these networks', kind: 'list', placeholder: '10.0.0.0/8, 192.0.2.0/24', flag: 'network' },
  hours: { label: 'Hours (UTC)', narrow: true, placeholder: '08:00-18:00', pattern: HOURS,
    parse: (text) => new RegExp(`^${HOURS}$`).test(text) ? { from: minutesOf(text.split('-')[0]), until: minutesOf(text.split('-')[1]) } : undefined,
    flag: ({ from, until }) => flag('hours', `${clock(from)}-${clock(until)}`) },
  mfa_within_s: { label: 'Second factor within (s)', kind: 'number', flag: 'mfa-within' },
  name_prefix: { label: 'Resource names starting with' },
  tags: { label: 'With labels', kind: 'pairs', narrow: true, placeholder: 'env=test', flag: 'tag' },
  not_tags: { label: 'Without labels', kind: 'pairs', narrow: true, flag: 'not-tag' },
};

export const orUnconditional = (condition: Aegis['Condition']) => (Object.keys(condition).length > 0 ? condition : undefined);

export function describeCondition(condition: Aegis['BindingView']['condition']): string { const { not_before_s, not_after_s, hours, networks, mfa_within_s, name_prefix, tags, not_tags } = condition ?? {}; const date = (seconds: number) => new Date(seconds * 1000).toLocaleString(); return [ not_before_s && `from ${date(not_before_s)}`, not_after_s && `until ${date(not_after_s)}`, hours && `${clock(hours.from)}–${clock(hours.until)} UTC`, networks?.length && `from ${networks.join(' or ')}`, mfa_within_s != null && `second factor within ${mfa_within_s} s`, name_prefix && `names starting with ${name_prefix}`, ...pairs(Object.entries(tags ?? {})).map((tag) => `with ${tag}`), ...pairs(Object.entries(not_tags ?? {})).map((tag) => `without ${tag}`), ] .filter(Boolean) .join(', '); }
