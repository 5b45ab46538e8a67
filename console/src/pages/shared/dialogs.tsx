// Shorthands for opening dialogs from actions.
import type { ComponentProps, ComponentType, ReactNode } from 'react';
import {
  Button,
  CodeBlock,
  ConfirmDialog,
  Dialog,
  FormDialog,
  Notice,
  openDialog,
  type FormDialogProps,
} from '../../kit';
import { useIgnoreEscape } from './useIgnoreEscape';

export interface Closable {
  onClose: () => void;
}

export function openForm<P extends Closable>(Form: ComponentType<P>, props: NoInfer<Omit<P, 'onClose'>>): void {
  openDialog((onClose) => <Form {...({ ...props, onClose } as P)} />);
}

/** Reads a resource anew, because a table's row may be old and has no ETag, and then opens its form. */
export function editCurrent<T extends object>(read: Promise<{ data?: T; response: Response }>, open: (current: T) => void): void {
  const page = location.pathname;
  versioned(read).then(
    (current) => location.pathname === page && open(current),
    (error: unknown) => toast.error('Cannot open the form', error),
  );
}

/** Asks before an action that destroys something. */
export const openConfirm = (props: Omit<ComponentProps<typeof ConfirmDialog>, 'onClose'>) =>
  openForm(ConfirmDialog, props);

/** Asks before an action that has no fields and destroys nothing. */
export const openPrompt = (props: Omit<FormDialogProps, 'onClose'>) => openForm(FormDialog, props);

export function openDetails(title: string, content: ReactNode): void {
  openDialog((close) => (
    <Dialog title={title} onClose={close} wide>
      <div className="dialog-body">{content}</div>
      <div className="dialog-footer">
        <Button onClick={close}>Done</Button>
      </div>
    </Dialog>
  ));
}

function ShownOnce({ note }: { note?: ReactNode }) {
  useIgnoreEscape();
  return (
    <Notice tone="warning" title="Copy this now. It will not be shown again.">
      {note && <p>{note}</p>}
    </Notice>
  );
}

/** Shows credentials that the server returns only once. */
export function openSecret(
  title: string,
  items: [label: string, value: string | null | undefined][],
  note?: ReactNode,
): void {
  openDetails(
    title,
    <>
      <ShownOnce note={note} />
      {items.map(
        ([label, value]) =>
          value && (
            <div key={label} className="field" role="group" aria-label={label}>
              <strong>{label}</strong>
              <CodeBlock text={value} />
            </div>
          ),
      )}
    </>,
  );
}
