export const MIB = 2 ** 20;
export const GIB = 2 ** 30;

const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

export function formatBytes(bytes: number): string {
  const power = Math.min(Math.floor(Math.log2(Math.max(Math.abs(bytes), 1)) / 10), UNITS.length - 1);
  const value = bytes / 1024 ** power;
  return `${Number(value.toFixed(value >= 100 ? 0 : 1))} ${UNITS[power]}`;
}

export const formatRate = (bytesPerSecond: number) => `${formatBytes(Math.round(bytesPerSecond))}/s`;

export const formatPercent = (percent: number) => `${Number(percent.toFixed(1))}%`;

/** An exact size as the CLI takes it, such as `512MiB`. */
export function sizeArgument(bytes: number): string {
  const power = UNITS.findLastIndex((_, index) => index < 5 && bytes >= 1024 ** index && bytes % 1024 ** index === 0);
  return power > 0 ? `${bytes / 1024 ** power}${UNITS[power]}` : String(bytes);
}

export const plural = (count: number, noun: string, many = `${noun}s`) =>
  `${count.toLocaleString('en')} ${count === 1 ? noun : many}`;

/** The API's messages are lower-case fragments. */
export const sentence = (text: string) =>
  text.charAt(0).toUpperCase() + text.slice(1) + (/[.?!]$/.test(text) ? '' : '.');

const relative = new Intl.RelativeTimeFormat('en');
const STEPS = [
  ['year', 31_536_000],
  ['month', 2_592_000],
  ['day', 86_400],
  ['hour', 3600],
  ['minute', 60],
] as const;

export function formatAge(time: Date): string {
  const seconds = (time.getTime() - Date.now()) / 1000;
  const step = STEPS.find(([, length]) => Math.abs(seconds) >= length);
  return step ? relative.format(Math.trunc(seconds / step[1]), step[0]) : 'just now';
}

export const capitalize = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

export const sum = <T>(items: T[], value: (item: T) => number) => items.reduce((total, item) => total + value(item), 0);
