import { useState, type ReactNode } from 'react';
import { TextField } from './fields';
import { FormDialog, type FormDialogProps } from './Form';
import { Notice } from './states';

interface ConfirmDialogProps extends Omit<FormDialogProps, 'terraform'> {
  /** What will be lost for good, one item each. */
  loses: ReactNode[];
  /** Text that the user must type, usually the resource's name. */
  typeToConfirm?: string;
}

/** Asks before a destructive action. */
export function ConfirmDialog({ loses, typeToConfirm, disabled, children, ...form }: ConfirmDialogProps) {
  const [typed, setTyped] = useState('');
  const items = loses.filter(Boolean);
  return (
    <FormDialog danger {...form} disabled={disabled || (!!typeToConfirm && typed.trim() !== typeToConfirm)}>
      {items.length > 0 && (
        <Notice tone="danger" title="This cannot be undone. You will lose:">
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
