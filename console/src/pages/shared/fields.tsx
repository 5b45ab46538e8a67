import { useQuery } from '@tanstack/react-query';
import { useId, useState, type ComponentProps, type ReactNode } from 'react';
import { vmsQuery } from '../../api/queries';
import {
  Checkbox,
  CheckboxGroup,
  ErrorNotice,
  Field,
  FieldRow,
  SelectField,
  TextField,
  type QueryState,
} from '../../kit';
import { GIB, MIB } from '../../lib/format';
import { projectsQuery } from './queries';

interface Bound<T> {
  value: T;
  onChange: (value: T) => void;
}

interface PickerProps extends Bound<string> {
  label: string;
  hint?: ReactNode;
  /** The label of the empty choice. Without it, a choice is required. */
  optional?: string;
}

/** A choice among resources that are still loading, or may not be listed. */
export function NameSelect({ query, optional, ...field }: PickerProps & { query: QueryState<{ name: string }[]> }) {
  if (query.error && !query.data) return <TextField {...field} required={!optional} placeholder={optional} />;
  const names = [...new Set([...(query.data ?? []).map(({ name }) => name), field.value])].filter(Boolean);
  const prompt = !query.data ? 'Loading…' : names.length > 0 ? 'Select…' : 'None available';
  return <SelectField {...field} options={names} required={!optional} placeholder={optional ?? prompt} />;
}

export function VmSelect({
  project,
  label = 'VM',
  ...field
}: Omit<PickerProps, 'label'> & { project: string; label?: string }) {
  return <NameSelect {...field} label={label} query={useQuery(vmsQuery(project))} />;
}

/** Free text with suggestions. */
export function SuggestField({
  suggestions,
  ...field
}: ComponentProps<typeof TextField> & { suggestions: readonly string[] }) {
  const id = useId();
  return (
    <>
      <TextField {...field} list={id} />
      <datalist id={id}>
        {suggestions.map((suggestion) => (
          <option key={suggestion} value={suggestion} />
        ))}
      </datalist>
    </>
  );
}

const UNITS = { MiB: MIB, GiB: GIB, TiB: 1024 * GIB };
type Unit = keyof typeof UNITS;

/** A size in bytes, rounded up to whole MiB; `undefined` while it is empty. */
export function SizeField({
  label,
  hint,
  value,
  onChange,
  required,
  placeholder,
}: Bound<number | undefined> & { label: string; hint?: ReactNode; required?: boolean; placeholder?: string }) {
  const [unit, setUnit] = useState<Unit>(value && value % GIB ? 'MiB' : 'GiB');
  const [text, setText] = useState(value === undefined ? '' : String(value / UNITS[unit]));
  const change = (nextText: string, nextUnit: Unit) => {
    setText(nextText);
    setUnit(nextUnit);
    onChange(nextText === '' ? undefined : Math.ceil((Number(nextText) * UNITS[nextUnit]) / MIB) * MIB);
  };
  return (
    <Field label={label} hint={hint}>
      {(field) => (
        <div className="with-unit">
          <input
            {...field}
            type="number"
            min={0}
            step="any"
            required={required}
            placeholder={placeholder}
            value={text}
            onChange={(event) => change(event.target.value, unit)}
          />
          <select
            aria-label={`Unit of ${label.toLowerCase()}`}
            value={unit}
            onChange={(event) => change(text, event.target.value as Unit)}
          >
            {Object.keys(UNITS).map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        </div>
      )}
    </Field>
  );
}

/** The projects that a cluster-wide resource is offered to. */
export function ProjectsField({ all, projects }: { all: Bound<boolean>; projects: Bound<string[]> }) {
  const { data, error } = useQuery(projectsQuery);
  const options = [...new Set([...(data ?? []).map(({ name }) => name), ...projects.value])];
  return (
    <>
      <Checkbox label="Available to all projects" {...all} />
      {!all.value && <CheckboxGroup label="Projects" options={options} {...projects} />}
      {!all.value && <ErrorNotice error={error} />}
    </>
  );
}

/** A secret that is typed twice. The form cannot be submitted until both match. */
export function NewPasswordFields(field: ComponentProps<typeof TextField>) {
  const [again, setAgain] = useState('');
  const check = (input: HTMLInputElement | null) =>
    input?.setCustomValidity(again === field.value ? '' : 'The two entries differ.');
  return (
    <FieldRow>
      <TextField {...field} type="password" autoComplete="new-password" />
      <TextField
        label={`Repeat ${field.label.toLowerCase()}`}
        type="password"
        autoComplete="new-password"
        ref={check}
        value={again}
        onChange={setAgain}
      />
    </FieldRow>
  );
}
