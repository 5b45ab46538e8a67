// Keys and values are bytes. They are shown as text only if that loses nothing.

export type Bytes = Uint8Array<ArrayBuffer>;
export type Encoding = 'text' | 'hex';

export const HEX_PATTERN = '\\s*([0-9a-fA-F]{2}\\s*)*';

export const toHex = (bytes: Bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');

export const fromBase64 = (text: string): Bytes => Uint8Array.from(atob(text), (char) => char.charCodeAt(0));

/** `undefined` if `text` is not valid in that encoding. */
export function encode(text: string, encoding: Encoding): Bytes | undefined {
  if (encoding === 'text') return new TextEncoder().encode(text);
  const digits = text.replace(/\s/g, '');
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) return undefined;
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/** `undefined` unless the bytes are UTF-8 without invisible characters. A text field would also change a carriage return. */
export function toText(bytes: Bytes, { multiline = false } = {}): string | undefined {
  try {
    const text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes);
    return /[\p{Cc}\p{Cf}]/u.test(multiline ? text.replace(/[\n\t]/g, '') : text) ? undefined : text;
  } catch {
    return undefined;
  }
}

export function decode(bytes: Bytes, options?: { multiline: boolean }): { text: string; encoding: Encoding } {
  const text = toText(bytes, options);
  return text === undefined ? { text: toHex(bytes), encoding: 'hex' } : { text, encoding: 'text' };
}
