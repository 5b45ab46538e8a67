// Label selectors, with the grammar of the API's `label_selector`.

export interface Requirement {
  key: string;
  /** Without values, any value matches. */
  values?: string[];
  isNegated: boolean;
}

const KEY = String.raw`[\w./-]{1,63}`;
const QUOTED = String.raw`"(?:[^"\\]|\\.)*"`;
const SET_VALUE = String.raw`${QUOTED}|[^\s,)"][^\s,)]*`;
const REQUIREMENT = new RegExp(
  String.raw`\s*(?:!\s*(?<absent>${KEY})|(?<key>${KEY})` +
    String.raw`(?:\s*(?<operator>!=|==|=(?!=))\s*(?<value>${QUOTED}|[^\s,"][^,]*)?` +
    String.raw`|\s+(?<setOperator>in|notin)\s*\((?<set>\s*(?:${SET_VALUE})\s*(?:,\s*(?:${SET_VALUE})\s*)*)\))?)` +
    String.raw`\s*(?<end>,|$)`,
  'y',
);
/** Read as one value, `env!=prod tier!=db` would select nearly everything. */
const MISSING_COMMA = /^(?!").*[=!(]/;

const unquote = (value: string) => (value.startsWith('"') ? value.slice(1, -1).replace(/\\(.)/g, '$1') : value.trim());

/** Returns undefined for an invalid selector. */
export function parseSelector(text: string): Requirement[] | undefined {
  const requirements: Requirement[] = [];
  const pattern = new RegExp(REQUIREMENT);
  for (;;) {
    const groups = pattern.exec(text)?.groups;
    if (!groups) return undefined;
    const { absent, key, operator, value, setOperator, set, end } = groups;
    if (operator === '!=' && (value === undefined || MISSING_COMMA.test(value))) return undefined;
    const values = operator ? [value ?? ''] : set?.match(new RegExp(SET_VALUE, 'g'));
    requirements.push({
      key: (absent ?? key ?? '').toLowerCase(),
      values: values?.map(unquote),
      isNegated: !!absent || operator === '!=' || setOperator === 'notin',
    });
    if (!end) return requirements;
  }
}

export function matchesSelector(selector: Requirement[], labels: Record<string, string>): boolean {
  return selector.every(({ key, values, isNegated }) => {
    const hasValue = Object.hasOwn(labels, key) && (values?.includes(labels[key] ?? '') ?? true);
    return hasValue !== isNegated;
  });
}

/** A term ends at a space, unless that is quoted or beside an operator or a comma. */
const TERM = new RegExp(String.raw`(?:${QUOTED}|\s+(?:not)?in\s*\((?:${QUOTED}|[^)])*\)?|\s*(?:!=|==?|,)\s*|\S)+`, 'g');
const IS_SELECTOR = /^!|=|\s(?:not)?in\s*\(/;
/** In `team!=front end`, the word would select exactly the rows that were meant to be excluded. */
const ENDS_IN_EXCLUDED_WORD = /!=[^",]*$/;

/** Splits a search into words to find in the text, and a selector. `invalid` is a term that is no valid selector. */
export function parseSearch(search: string): { words: string[]; selector: Requirement[]; invalid?: string } {
  const terms = search.match(TERM) ?? [];
  const selectors = terms.filter((term) => IS_SELECTOR.test(term));
  const unquoted = terms.find((term, index) => {
    const next = terms[index + 1];
    return ENDS_IN_EXCLUDED_WORD.test(term) && next !== undefined && !IS_SELECTOR.test(next);
  });
  return {
    words: terms.filter((term) => !IS_SELECTOR.test(term)),
    selector: selectors.flatMap((term) => parseSelector(term) ?? []),
    invalid: selectors.find((term) => !parseSelector(term)) ?? unquoted,
  };
}
