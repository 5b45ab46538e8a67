import { useRef, useState, type FormEvent, type ReactNode } from 'react';
import { refresh } from '../api/queries';
import { Button } from './Button';
import { Dialog, type DialogProps } from './Dialog';
import { Equivalent, type EquivalentProps } from './Equivalent';
import { ErrorNotice } from './states';
import { useLeaveGuard } from './useLeaveGuard';

/** A form's values. `<TextField label="Name" {...form.bind('name')} />` connects a field. */
export function useForm<T extends object>(initial: T | (() => T)) {
  const [values, setValues] = useState(initial);
  const set = (changes: Partial<T>) => setValues((old) => ({ ...old, ...changes }));
  const bind = <K extends keyof T>(key: K) => ({
    value: values[key],
    onChange: (value: T[K]) => setValues((old) => ({ ...old, [key]: value })),
  });
  return { values, set, bind };
}

export type FormState<T extends object> = ReturnType<typeof useForm<T>>;

const DISCARD = 'Discard what you have entered?';

/**
 * Runs `action` once per submission, keeps its error, and refetches the page's data.
 * A form whose `onChange` is `markEdited` asks before its entries are discarded.
 */
export function useSubmit(action: () => unknown, onSuccess?: () => void) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState<unknown>();
  const isEdited = useRef(false);
  useLeaveGuard(isEdited, DISCARD);
  async function submit(event: FormEvent) {
    event.preventDefault();
    event.stopPropagation();
    if (busy) return;
    setBusy(true);
    setError(undefined);
    // The action itself may open another page.
    const wasEdited = isEdited.current;
    isEdited.current = false;
    try {
      await action();
      onSuccess?.();
    } catch (failure) {
      isEdited.current = wasEdited;
      setError(failure);
    } finally {
      setBusy(false);
      void refresh();
    }
  }
  return {
    busy,
    error,
    submit: (event: FormEvent) => void submit(event),
    markEdited: () => {
      isEdited.current = true;
    },
    mayDiscard: () =>
      busy ? confirm('This has not finished yet. Close it anyway?') : !isEdited.current || confirm(DISCARD),
  };
}

export interface FormDialogProps extends DialogProps, EquivalentProps {
  submitLabel: string;
  /** If it throws, the dialog stays open and shows the error. Otherwise the dialog closes. */
  onSubmit: () => unknown;
  danger?: boolean;
  disabled?: boolean;
  /** Shown below the error, to explain it. */
  explainError?: (error: unknown) => ReactNode;
}

export function FormDialog({
  submitLabel,
  onSubmit,
  danger,
  disabled,
  explainError,
  cli,
  terraform,
  children,
  ...dialog
}: FormDialogProps) {
  const { busy, error, submit, markEdited, mayDiscard } = useSubmit(onSubmit, dialog.onClose);
  return (
    <Dialog {...dialog} onClose={() => mayDiscard() && dialog.onClose()}>
      <form onSubmit={submit} onChange={markEdited}>
        <div className="dialog-body">
          {children}
          <Equivalent cli={cli} terraform={terraform} />
          <ErrorNotice error={error} reveal />
          {error != null && explainError?.(error)}
        </div>
        <div className="dialog-footer">
          <Button onClick={dialog.onClose}>Cancel</Button>
          <Button type="submit" variant={danger ? 'danger' : 'primary'} busy={busy} disabled={disabled}>
            {submitLabel}
          </Button>
        </div>
      </form>
    </Dialog>
  );
}
