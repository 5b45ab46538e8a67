// The text of a container's output. This needs neither a cluster nor a browser.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import ts from 'typescript';

const source = ts.transpile(readFileSync(new URL('../src/lib/output.ts', import.meta.url), 'utf8'), {
  module: 'esnext',
  target: 'es2022',
});
const { MAX_OUTPUT_CHARACTERS, OutputText } = await import(`data:text/javascript,${encodeURIComponent(source)}`);
const chunk = (data, is_stderr = false) => ({ is_stderr, data_base64: Buffer.from(data).toString('base64') });

test('a character or a color that is split between chunks is decoded', () => {
  const output = new OutputText();
  output.append({ chunks: [chunk([0xc3]), chunk('error ', true)], has_gap: false });
  output.append({ chunks: [chunk([0xa9]), chunk('\x1b[3'), chunk('1mred\x1b[0m')], has_gap: false });
  assert.deepEqual([output.text, output.isPartial], ['error éred', false]);
});

test('output is marked as partial after a gap, and when it is too long', () => {
  const [interrupted, long] = [new OutputText(), new OutputText()];
  interrupted.append({ chunks: [chunk('old')], has_gap: false });
  interrupted.append({ chunks: [chunk('new')], has_gap: true });
  assert.deepEqual([interrupted.text, interrupted.isPartial], ['new', true]);
  const kept = 'b'.repeat(MAX_OUTPUT_CHARACTERS);
  long.append({ chunks: [chunk(`a${kept}`)], has_gap: false });
  assert.deepEqual([long.text, long.isPartial], [kept, true]);
});
