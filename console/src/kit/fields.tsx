import { Plus, X } from 'lucide-react';
import { useId, type ComponentProps, type ReactNode } from 'react';
import { Button } from './Button';

interface FieldProps<T> {
  label: string;
  hint?: ReactNode;
  value: T;
  onChange: (value: T) => void;
}

type Native<Tag extends 'input' | 'textarea' | 'select'> = Omit<ComponentProps<Tag>, 'value' | 'onChange'>;

/** A label and a hint around a control, which gets the attributes that connect them. */
export function Field({
  label,
  hint,
  children,
}: {
  label: string;
  hint?: ReactNode;
  children: (attributes: { id: string; 'aria-describedby'?: string }) => ReactNode;
}) {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children({ id, 'aria-describedby': hint ? `${id}-hint` : undefined })}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

const VERBATIM = { autoComplete: 'off', autoCapitalize: 'none', spellCheck: false };

export function TextField({ label, hint, onChange, ...input }: FieldProps<string> & Native<'input'>) {
  return (
    <Field label={label} hint={hint}>
      {(field) => <input {...VERBATIM} {...field} {...input} onChange={(event) => onChange(event.target.value)} />}
    </Field>
  );
}

/** The name of a new resource. */
export function NameField(props: Omit<FieldProps<string>, 'label'> & { label?: string } & Native<'input'>) {
  const rule = 'Lowercase letters, digits and hyphens, starting with a letter.';
  return (
    <TextField
      label="Name"
      hint={rule}
      title={rule}
      required
      maxLength={63}
      pattern="[a-z]([a-z0-9\-]*[a-z0-9])?"
      {...props}
    />
  );
}

/** Its value is `undefined` while it is empty. */
export function NumberField({
  label,
  hint,
  value,
  onChange,
  unit,
  ...input
}: FieldProps<number | undefined> & Native<'input'> & { unit?: string }) {
  return (
    <Field label={unit ? `${label} (${unit})` : label} hint={hint}>
      {(field) => (
        <input
          type="number"
          min={0}
          {...field}
          {...input}
          value={value ?? ''}
          onChange={({ target }) => onChange(target.value === '' ? undefined : target.valueAsNumber)}
        />
      )}
    </Field>
  );
}

export function TextArea({ label, hint, onChange, ...input }: FieldProps<string> & Native<'textarea'>) {
  return (
    <Field label={label} hint={hint}>
      {(field) => (
        <textarea rows={4} {...VERBATIM} {...field} {...input} onChange={(event) => onChange(event.target.value)} />
      )}
    </Field>
  );
}

export type Option<T extends string = string> = T | { value: T; label: string; disabled?: boolean };

const expand = <T extends string>(option: Option<T>) =>
  typeof option === 'string' ? { value: option, label: option, disabled: false } : option;

/** `placeholder` is the label of the empty value. */
export function SelectField<T extends string>({
  label,
  hint,
  onChange,
  options,
  placeholder,
  ...select
}: FieldProps<T> & Native<'select'> & { options: readonly Option<NoInfer<T>>[]; placeholder?: string }) {
  return (
    <Field label={label} hint={hint}>
      {(field) => (
        <select {...field} {...select} onChange={(event) => onChange(event.target.value as T)}>
          {placeholder != null && <option value="">{placeholder}</option>}
          {options.map(expand).map(({ value, label: text, disabled }) => (
            <option key={value} value={value} disabled={disabled}>
              {text}
            </option>
          ))}
        </select>
      )}
    </Field>
  );
}

export function Checkbox({ label, hint, value, onChange, disabled }: FieldProps<boolean> & { disabled?: boolean }) {
  const id = useId();
  return (
    <div className="checkbox">
      <input
        id={id}
        type="checkbox"
        checked={value}
        disabled={disabled}
        aria-describedby={hint ? `${id}-hint` : undefined}
        onChange={(event) => onChange(event.target.checked)}
      />
      <label htmlFor={id}>{label}</label>
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

export function CheckboxGroup({
  label,
  hint,
  value,
  onChange,
  options,
  required,
}: FieldProps<string[]> & {
  options: readonly Option[];
  /** The error when nothing is selected. */
  required?: string;
}) {
  const error = value.length === 0 ? required : undefined;
  return (
    <fieldset
      className="field"
      ref={(group) => group?.querySelectorAll('input').forEach((input) => input.setCustomValidity(error ?? ''))}
    >
      <legend>{label}</legend>
      <div className="checkbox-group">
        {options.map(expand).map((option) => (
          <Checkbox
            key={option.value}
            label={option.label}
            disabled={option.disabled}
            value={value.includes(option.value)}
            onChange={(on) => onChange(on ? [...value, option.value] : value.filter((one) => one !== option.value))}
          />
        ))}
      </div>
      {hint && <small>{hint}</small>}
    </fieldset>
  );
}

/** A choice among a few options, all visible. */
export function RadioGroup<T extends string>({
  label,
  hint,
  value,
  onChange,
  options,
}: FieldProps<T> & { options: readonly Option<NoInfer<T>>[] }) {
  const name = useId();
  return (
    <fieldset className="field">
      <legend>{label}</legend>
      <div className="segments">
        {options.map(expand).map((option) => (
          <label key={option.value}>
            <input
              type="radio"
              name={name}
              checked={option.value === value}
              disabled={option.disabled}
              onChange={() => onChange(option.value)}
            />
            {option.label}
          </label>
        ))}
      </div>
      {hint && <small>{hint}</small>}
    </fieldset>
  );
}

export function FileField({
  label,
  hint,
  onChange,
  accept,
  required,
}: Omit<FieldProps<File | undefined>, 'value'> & { value?: File; accept?: string; required?: boolean }) {
  return (
    <Field label={label} hint={hint}>
      {(field) => (
        <input
          type="file"
          {...field}
          accept={accept}
          required={required}
          onChange={(event) => onChange(event.target.files?.[0])}
        />
      )}
    </Field>
  );
}

/** Key-value pairs, as `Object.entries` returns them. */
export function LabelsField({ label, hint, value, onChange }: FieldProps<[string, string][]>) {
  const edit = (index: number, pair: [string, string]) => onChange(value.with(index, pair));
  return (
    <fieldset className="field">
      <legend>{label}</legend>
      {value.map(([key, text], index) => (
        <div key={index} className="pair">
          <input
            {...VERBATIM}
            aria-label={`Key ${index + 1}`}
            placeholder="key"
            required
            value={key}
            onChange={(event) => edit(index, [event.target.value, text])}
          />
          <input
            {...VERBATIM}
            aria-label={`Value ${index + 1}`}
            placeholder="value"
            value={text}
            onChange={(event) => edit(index, [key, event.target.value])}
          />
          <Button
            variant="ghost"
            icon={X}
            aria-label={`Remove ${key || 'row'}`}
            onClick={() => onChange(value.toSpliced(index, 1))}
          />
        </div>
      ))}
      <div>
        <Button small icon={Plus} onClick={() => onChange([...value, ['', '']])}>
          Add label
        </Button>
      </div>
      {hint && <small>{hint}</small>}
    </fieldset>
  );
}

/** Fields side by side; on a phone, one below the other. */
export const FieldRow = ({ children }: { children: ReactNode }) => <div className="field-row">{children}</div>;

/** Fields that few users need. */
export function Advanced({ title = 'Advanced', children }: { title?: string; children: ReactNode }) {
  return (
    // The browser cannot point at an invalid field that is hidden.
    <details className="advanced" onInvalidCapture={(event) => (event.currentTarget.open = true)}>
      <summary>{title}</summary>
      <div className="stack">{children}</div>
    </details>
  );
}
