import { useState, type ReactNode } from 'react';
import { TextField } from './fields';
import { FormDialog, type FormDialogProps } from './Form';
import { Notice } from './states';

interface ConfirmDialogProps extends FormDialogProps {
  /** What will be lost for good, one item each. */
  loses: ReactNode[];
  /** Text that the user must type, usually the resource's name. */
  typeToConfirm?: string;
/** The data goes to the project's trash first. */
toTrash?: boolean;
}

/** Asks before a destructive action. */
export function ConfirmDialog({ loses, typeToConfirm, toTrash, disabled, children, ...form }: ConfirmDialogProps) {
  const [typed, setTyped] = useState('');
  const items = loses.filter(Boolean);
  return (
    <FormDialog danger {...form} disabled={disabled || (!!typeToConfirm && typed.trim() !== typeToConfirm)}>
      {items.length > 0 && (
        <Notice tone="danger" title={toTrash ? 'Unless you restore it from the trash in time, you will lose:' : 'This cannot be undone. You will lose:'}>
          <ul>
            {items.map((item, index) => (
              <li key={index}>{item}</li>
            ))}
          </ul>
        </Notice>
      )}
      {children}
      {typeToConfirm && <TextField label={`Type “${typeToConfirm}” to confirm`} value={typed} onChange={setTyped} />}
    </FormDialog>
  );
}
