/** The items of a list that is separated by commas or white space. */
export const words = (text: string) => text.split(/[\s,]+/).filter(Boolean);

/** The non-empty lines, trimmed. */
export const lines = (text: string) =>
  text
    .split('\n')
    .map((line) => line.trim())
    .filter(Boolean);

/** A console path from segments that may contain any character. */
export const pagePath = (...segments: string[]) => `/${segments.map(encodeURIComponent).join('/')}`;

export const projectPath = (project: string, ...segments: string[]) => pagePath('projects', project, ...segments);

/** Positional arguments that end a command, protected from being read as options. */
export const operands = (...values: string[]) =>
  values.some((value) => value.startsWith('-')) ? ['--', ...values] : values;

/** `--name=true` or `--name=false`. */
export const boolFlag = (name: string, value: boolean) => `--${name}=${value}`;

export const pairs = (entries: [string, string][]) => entries.map(([key, value]) => `${key}=${value}`);

/** `--name=a,b`. An empty list clears the setting. */
export const listFlag = (name: string, items: string[]) => `--${name}=${items.join()}`;

/** `KEY=VALUE`, whose value may contain `=`. */
export function splitPair(text: string): [string, string] {
  const [key = '', ...rest] = text.split('=');
  return [key, rest.join('=')];
}

export const yesNo = (value?: boolean | null) => (value ? 'Yes' : 'No');
