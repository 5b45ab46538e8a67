// Builds the CLI command and the Terraform block that are equivalent to a form.

export type Word = string | number | false | null | undefined | readonly Word[];

/** Quotes one word for a POSIX shell. */
export const shellQuote = (word: string) =>
  /^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`;

function flatten(word: Word): string[] {
  if (word === false || word == null || word === '') return [];
  return typeof word === 'object' ? word.flatMap(flatten) : [String(word)];
}

/** `hearth` and its arguments, quoted. Empty, false and missing words are left out. */
export const cli = (...words: Word[]) => ['hearth', ...flatten(words).map(shellQuote)].join(' ');

/** `--name VALUE`, repeated for a list; `--name` for true; nothing for an empty value. */
export function flag(name: string, value: Word | true): string[] {
  if (value === true) return [`--${name}`];
  return flatten(value).flatMap((text) => (text.startsWith('-') ? [`--${name}=${text}`] : [`--${name}`, text]));
}

/** An attribute of another block, which makes Terraform create that one first. */
export class Reference {
  readonly text: string;
  constructor(type: string, name: string, attribute = 'name') {
    this.text = `${type}.${labelOf(name)}.${attribute}`;
  }
}

const labelOf = (name: string) => name.replace(/[^\w-]/g, '_').replace(/^(?=[\d-])/, '_') || 'this';

export type HclValue = Reference | string | number | boolean | null | undefined | HclValue[] | { [key: string]: HclValue };

const ESCAPES: Record<string, string> = { '\n': '\\n', '\r': '\\r', '\t': '\\t', '"': '\\"', '\\': '\\\\' };

/** A string literal in which templates (`${`, `%{`) stay text. */
export function hclQuote(text: string): string {
  const escape = (char: string) => ESCAPES[char] ?? `\\u${char.charCodeAt(0).toString(16).padStart(4, '0')}`;
  return `"${text.replace(/["\\\p{Cc}]/gu, escape).replace(/([$%])\{/g, '$1$1{')}"`;
}

const isEmpty = (value: HclValue) =>
  value == null || value === '' || (typeof value === 'object' && Object.keys(value).length === 0);

function hclBody(entries: [string, HclValue][], indent: string): string {
  const isBare = (key: string) => /^[A-Za-z_][\w-]*$/.test(key) && key !== 'for';
  const lines = entries.map(([key, value]) => [isBare(key) ? key : hclQuote(key), value] as const);
  const width = Math.max(0, ...lines.map(([key]) => key.length));
  const inner = `${indent}  `;
  return `{\n${lines.map(([key, value]) => `${inner}${key.padEnd(width)} = ${hclValue(value, inner)}\n`).join('')}${indent}}`;
}

function hclValue(value: HclValue, indent: string): string {
  if (typeof value === 'string') return hclQuote(value); if (value instanceof Reference) return value.text;
  if (Array.isArray(value)) return `[${value.map((item) => hclValue(item, indent)).join(', ')}]`;
  if (value == null || typeof value !== 'object') return String(value ?? null);
  return hclBody(
    Object.entries(value).filter(([, item]) => item != null),
    indent,
  );
}

/** A resource block. Empty and missing attributes are left out. */
export function terraform(type: string, name: string, attributes: Record<string, HclValue>): string {
  
  return `resource "${type}" "${labelOf(name)}" ${hclBody(
    Object.entries(attributes).filter(([, value]) => !isEmpty(value)),
    '',
  )}`;
}
