import * as Radix from '@radix-ui/react-dialog';
import { X } from 'lucide-react';
import { createContext, useEffect, useState, useSyncExternalStore, type ReactNode } from 'react';
import { Button } from './Button';
import { createStore } from './store';

const current = createStore<{ id: number; element: ReactNode } | undefined>(undefined);
let lastId = 0;

export const InDialog = createContext(false);

/** Shows a dialog, replacing any other: `openDialog((close) => <ConfirmDialog onClose={close} ... />)`. */
export function openDialog(render: (close: () => void) => ReactNode): void {
  const id = ++lastId;
  current.set({ id, element: render(() => current.get()?.id === id && current.set(undefined)) });
}

export function DialogHost() {
  const dialog = useSyncExternalStore(current.subscribe, current.get);
  useEffect(() => () => current.set(undefined), []);
  return (
    dialog && (
      <InDialog key={dialog.id} value>
        {dialog.element}
      </InDialog>
    )
  );
}

/** Returns a handler that moves the focus back to what opened a dialog; for a menu item, to the menu's button. */
export function useRestoreFocus() {
  const [opener] = useState(() => {
    const button = document.activeElement?.closest('[role=menu]')?.getAttribute('aria-labelledby');
    return (button ? document.getElementById(button) : document.activeElement) as HTMLElement | null;
  });
  return (event: Event) => {
    event.preventDefault();
    if (!document.querySelector('[role=dialog]'))
      (opener?.isConnected ? opener : document.getElementById('main'))?.focus({ preventScroll: true });
  };
}

export interface DialogProps {
  title: string;
  description?: ReactNode;
  onClose: () => void;
  wide?: boolean;
  children?: ReactNode;
}

/** A modal dialog, open while it is rendered. Put its content in `.dialog-body` and its buttons in `.dialog-footer`. */
export function Dialog({ title, description, onClose, wide, children }: DialogProps) {
  const restoreFocus = useRestoreFocus();
  return (
    <Radix.Root open onOpenChange={onClose}>
      <Radix.Portal>
        <div className="backdrop" />
        <Radix.Content
          className={`dialog ${wide ? 'wide' : ''}`}
          {...(description ? {} : { 'aria-describedby': undefined })}
          onCloseAutoFocus={restoreFocus}
          // A stray click must not discard what was typed.
          onInteractOutside={(event) => event.preventDefault()}
        >
          <div className="dialog-header">
            <Radix.Title>{title}</Radix.Title>
            {description && (
              <Radix.Description asChild>
                <div className="muted">{description}</div>
              </Radix.Description>
            )}
          </div>
          {children}
          <Button className="dialog-close" variant="ghost" icon={X} aria-label="Close" onClick={onClose} />
        </Radix.Content>
      </Radix.Portal>
    </Radix.Root>
  );
}
