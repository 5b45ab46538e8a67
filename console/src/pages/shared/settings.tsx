// Forms whose fields are those of a request. One table gives the controls, the request and the CLI's options.

/** What a control holds. */
type Entry = string | number | boolean | undefined;

export interface Setting<V> {
  label: string;
  /** Default: one line of text. A `toggle` is on, off or left to the server. */
  kind?: 'name' | 'secret' | 'multiline' | 'number' | 'size' | 'time' | 'list' | 'lines' | 'pairs' | 'checkbox' | 'toggle';
  options?: readonly Option[];
  hint?: string;
  placeholder?: string;
  pattern?: string;
  /** `once-set` is for a value that can be changed but not removed. */
  required?: boolean | 'once-set';
  /** Shares its row with a neighbour, as numbers and choices do anyway. */
  narrow?: boolean;
  advanced?: boolean;
  /** The CLI's option. Default: the field's name with hyphens. False for an operand or a secret. */
  flag?: string | false | ((value: V) => Word);
  /** The CLI's words that empty it. Default: `--OPTION=`. */
  clear?: Word;
  show?: (value: V | undefined) => Entry;
  parse?: (entry: string) => V | undefined;
}

/** A false entry is left out. */
export type Settings<T> = { [K in keyof T]?: Setting<NonNullable<T[K]>> | false };
type Untyped = Setting<unknown>;

const TOGGLE = [{ value: 'true', label: 'On' }, { value: 'false', label: 'Off' }];
const PAIRS = String.raw`[\s,]*([^=\s,]+=[^\s,]*([\s,]+|$))*`;

function toEntry({ kind, show }: Untyped, value: unknown): Entry {
  if (show) return show(value);
  if (kind === 'checkbox') return !!value;
  if (kind === 'number' || kind === 'size') return value as number | undefined;
  if (kind === 'pairs') return pairs(Object.entries(value ?? {})).join(', ');
  return Array.isArray(value) ? value.join(kind === 'lines' ? '\n' : ', ') : String(value ?? '');
}

function toValue({ kind, parse }: Untyped, entry: Entry): unknown {
  if (parse) return parse(String(entry ?? ''));
  if (typeof entry !== 'string') return entry ?? null;
  if (kind === 'toggle') return entry ? entry === 'true' : null;
  if (kind === 'time') return entry && new Date(entry).getTime() / 1000; if (kind === 'list') return words(entry);
  if (kind === 'lines') return lines(entry);
  if (kind === 'pairs') return Object.fromEntries(words(entry).map(splitPair));
  return kind === 'secret' || kind === 'multiline' ? entry : entry.trim();
}

const isBlank = (value: unknown) => value == null || value === '' || (typeof value === 'object' && Object.keys(value).length === 0);

function toWords(key: string, { kind, flag: option, clear }: Untyped, value: unknown): Word {
  if (option === false) return [];
  const name = typeof option === 'string' ? option : key.replaceAll('_', '-');
  if (isBlank(value)) return clear ?? `--${name}=`;
  if (typeof option === 'function') return option(value);
  if (value === false) return boolFlag(name, false);
  if (kind === 'pairs') return flag(name, pairs(Object.entries(value as object)));
  return flag(name, kind === 'size' ? sizeArgument(value as number) : (value as Word | true));
}

function Control({ setting, wasSet, value, onChange }: { setting: Untyped; wasSet: boolean; value: Entry; onChange: (entry: Entry) => void }) {
  const { kind, label, hint, placeholder, pattern } = setting;
  const required = setting.required === 'once-set' ? wasSet : setting.required;
  const field = { label, placeholder, required, onChange, ...(hint && { hint }) };
  const options = kind === 'toggle' ? TOGGLE : setting.options;
  if (kind === 'checkbox') return <Checkbox {...field} value={!!value} />;
  if (kind === 'number') return <NumberField {...field} value={value as number | undefined} />;
  if (kind === 'size') return <SizeField {...field} value={value as number | undefined} />;
  const text = { ...field, value: String(value) };
  if (options) return <SelectField {...text} options={options} placeholder={wasSet && required ? undefined : placeholder ?? (required ? 'Select…' : 'Default')} />;
  if (kind === 'time') return <TextField {...text} type="datetime-local" hint="In your time zone." />; if (kind === 'name') return <NameField {...text} required={required ?? true} />;
  if (kind === 'secret') return <TextField {...text} type="password" autoComplete="new-password" />;
  if (kind === 'multiline' || kind === 'lines') return <TextArea {...text} rows={3} />;
  return <TextField {...text} pattern={kind === 'pairs' ? PAIRS : pattern} />;
}

export function useSettings<T extends object>(settings: Settings<T>, initial: Partial<NoInfer<T>> = {}) {
  const [edits, setEdits] = useState<Record<string, Entry>>({});
  const all = (Object.entries(settings) as [string, Untyped | false][]).flatMap(([key, setting]) => {
    if (!setting) return [];
    const old = toEntry(setting, initial[key as keyof T] ?? undefined);
    const entry = key in edits ? edits[key] : old;
    return [{ key, setting, old, entry, value: toValue(setting, entry) }];
  });
  const filled = all.filter(({ setting, value }) => (setting.kind === 'checkbox' ? value : !isBlank(value)));
  const changed = all.filter(({ entry, old }) => entry !== old);
  const request = (some: typeof all) => Object.fromEntries(some.map(({ key, value }) => [key, value]));
  const options = (some: typeof all): Word => some.map(({ key, setting, value }) => toWords(key, setting, value));
  const controls = (some: typeof all) => some.length > 0 && (
    <div className="settings">
      {some.map(({ key, setting, old, entry }) => (
        <div key={key} data-narrow={setting.narrow ?? (!!setting.options || ['number', 'size', 'time', 'toggle'].includes(setting.kind ?? ''))}>
          <Control setting={setting} wasSet={!isBlank(old)} value={entry} onChange={(next) => setEdits((others) => ({ ...others, [key]: next }))} />
        </div>
      ))}
    </div>
  );
  const advanced = controls(all.filter(({ setting }) => setting.advanced));
  return {
    /** The fields that are not empty, to create or replace a resource. Required ones are missing until they are filled in. */
    values: request(filled) as T,
    flags: options(filled),
    /** The fields that differ from `initial`, including emptied ones, to patch a resource. */
    changes: request(changed) as Partial<T>,
    changeFlags: options(changed),
    isChanged: changed.length > 0,
    fields: <>{controls(all.filter(({ setting }) => !setting.advanced))}{advanced && <Advanced>{advanced}</Advanced>}</>,
  };
}

export type SettingsState<T extends object> = ReturnType<typeof useSettings<T>>;

interface SettingsDialogProps<T extends object> extends Omit<FormDialogProps, 'cli' | 'terraform' | 'onSubmit'> {
  settings: Settings<T>;
  initial?: Partial<T>;
  /** Nothing can be submitted until a field has changed. */
  isEdit?: boolean;
  cli: (form: SettingsState<T>) => string | undefined;
  terraform?: (form: SettingsState<T>) => string | undefined;
  onSubmit: (form: SettingsState<T>) => unknown;
}

export function SettingsDialog<T extends object>({ settings, initial, isEdit, cli, terraform, onSubmit, children, ...dialog }: SettingsDialogProps<T>) {
  const form = useSettings(settings, initial);
  return (
    <FormDialog {...dialog} disabled={isEdit && !form.isChanged} cli={cli(form)} terraform={terraform?.(form)} onSubmit={() => onSubmit(form)}>
      {children}
      {form.fields}
    </FormDialog>
  );
}

export const openSettings = <T extends object>(props: Omit<SettingsDialogProps<T>, 'onClose'>) => openDialog((close) => <SettingsDialog<T> {...props} onClose={close} />);

/** The name of a new resource, which its command takes as an operand. */
export const NAME_SETTING = { label: 'Name', kind: 'name', flag: false } as const;

export const caSetting = (option: string): Setting<string> => ({ label: 'CA certificate', kind: 'multiline', hint: 'In PEM format, if the system does not trust the server.', advanced: true, flag: () => flag(option, 'ca.crt') });
