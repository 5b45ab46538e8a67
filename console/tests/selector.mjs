// The console's label selectors mean what the API's do. This needs neither a cluster nor a browser.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import ts from 'typescript';

const read = (path) => readFileSync(new URL(path, import.meta.url), 'utf8');
const source = ts.transpile(read('../src/lib/selector.ts'), { module: 'esnext', target: 'esnext' });
const { matchesSelector, parseSearch, parseSelector } = await import(
  `data:text/javascript,${encodeURIComponent(source)}`
);
const cases = JSON.parse(read('../../crates/base/hearth-types/tests/selectors.json'));

test('a selector gives the same result as in the API', () => {
  for (const [group, expected] of Object.entries({ matching: true, other: false, invalid: undefined })) {
    for (const text of cases[group]) {
      const selector = parseSelector(text);
      assert.equal(selector && matchesSelector(selector, cases.labels), expected, text);
    }
  }
});

test('a search has words and selectors', () => {
  const { words, selector, invalid } = parseSearch(' web env = test, !temp  tier in (a, b) in-use note="x y"');
  assert.deepEqual([words, invalid], [['web', 'in-use'], undefined]);
  const labels = { env: 'test', tier: 'b', note: 'x y' };
  assert(matchesSelector(selector, labels));
  for (const change of [{ env: 'testing' }, { temp: '' }, { tier: 'c' }, { note: 'x' }]) {
    assert(!matchesSelector(selector, { ...labels, ...change }), JSON.stringify(change));
  }
  assert.equal(parseSearch('web env!=').invalid, 'env!=');
  assert.equal(parseSearch('team!=front end').invalid, 'team!=front');
  assert.equal(parseSearch('web team!="front end" db env!=test tier=db').invalid, undefined);
  assert.equal(parseSearch('a in (p,"x) y")').selector[0].values[1], 'x) y');
  // An ambiguous pattern would not finish this.
  assert.equal(parseSelector(`a in (${'x ,'.repeat(200)}`), undefined);
  assert(!matchesSelector(parseSelector('constructor'), {}));
});
