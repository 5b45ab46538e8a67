import * as Radix from '@radix-ui/react-dropdown-menu';
import { Ellipsis, Lock, type LucideIcon } from 'lucide-react';
import { Fragment, useState, type ReactElement } from 'react';
import { refresh } from '../api/queries';
import { Button } from './Button';
import { missingPermission, useCan } from './permissions';
import { toast } from './toast';

export interface Action {
  label: string;
  /** If it returns a promise, a failure is shown in a toast, and the page's data is refetched afterwards. */
  run: () => unknown;
  icon?: LucideIcon;
  danger?: boolean;
  permission?: string;
  scope?: string;
  /** Why it cannot be used now. */
  disabled?: string | false;
  /** Draws a line above it in a menu. */
  separated?: boolean;
}

/** False entries are left out, so that a list can have `condition && action`. */
export type Actions = (Action | false | null | undefined)[];

async function perform({ label, run }: Action) {
  try {
    const result = run();
    if (result instanceof Promise) await result.finally(() => void refresh());
  } catch (error) {
    toast.error(`${label} failed`, error);
  }
}

export function ActionButton({
  action,
  variant,
  small,
}: {
  action: Action;
  variant?: 'primary' | 'ghost';
  small?: boolean;
}) {
  const [busy, setBusy] = useState(false);
  const { label, icon, danger, permission, scope, disabled } = action;
  const onClick = () => {
    if (busy) return;
    setBusy(true);
    void perform(action).finally(() => setBusy(false));
  };
  return (
    <Button
      {...{ icon, permission, scope, busy, small, onClick }}
      variant={variant}
      className={danger ? 'danger-text' : ''}
      disabled={!!disabled}
      title={disabled || undefined}
    >
      {label}
    </Button>
  );
}

function Item({ action }: { action: Action }) {
  const allowed = useCan(action.scope)(action.permission);
  const Icon = allowed ? action.icon : Lock;
  const note = allowed ? action.disabled : `Requires ${action.permission}`;
  const select = () =>
    allowed ? void perform(action) : toast.error('Permission denied', missingPermission(action.permission));
  return (
    <Radix.Item
      className={`menu-item ${note ? 'muted' : action.danger ? 'danger-text' : ''}`}
      disabled={allowed && !!action.disabled}
      onSelect={select}
    >
      {Icon && <Icon size={15} aria-hidden />}
      <span>
        {action.label}
        {note && <small>{note}</small>}
      </span>
    </Radix.Item>
  );
}

interface MenuProps {
  actions: Actions;
  /** The accessible name of the default button. */
  label?: string;
  align?: 'start' | 'end';
  /** A button to use instead of the default one. */
  children?: ReactElement;
}

export function Menu({ actions, label = 'More actions', align = 'end', children }: MenuProps) {
  const items = actions.filter((action) => !!action);
  if (items.length === 0) return null;
  // A modal menu would lock scrolling with an inline style sheet, which the content security policy forbids.
  return (
    <Radix.Root modal={false}>
      <Radix.Trigger asChild>{children ?? <Button variant="ghost" icon={Ellipsis} aria-label={label} />}</Radix.Trigger>
      <Radix.Portal>
        <Radix.Content className="menu" align={align} sideOffset={4} collisionPadding={8} loop>
          {items.map((action) => (
            <Fragment key={action.label}>
              {action.separated && <Radix.Separator className="menu-separator" />}
              <Item action={action} />
            </Fragment>
          ))}
        </Radix.Content>
      </Radix.Portal>
    </Radix.Root>
  );
}
