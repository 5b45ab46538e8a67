import { Link } from '@tanstack/react-router';
import { LoaderCircle, Lock, type LucideIcon } from 'lucide-react';
import type { ComponentProps, ReactNode } from 'react';
import { missingPermission, useCan } from './permissions';
import { toast } from './toast';

interface Look {
  variant?: 'primary' | 'secondary' | 'danger' | 'ghost';
  small?: boolean;
  icon?: LucideIcon;
  /** Without this permission the button is locked, and says so when it is pressed. */
  permission?: string;
  /** Where the permission is needed. Default: the URL's project, else `root`. */
  scope?: string;
}

type ButtonProps = Look & ComponentProps<'button'> & { busy?: boolean };

const classes = ({ variant = 'secondary', small }: Look, children: ReactNode, more = '') =>
  `button ${variant} ${small ? 'small' : ''} ${children == null ? 'icon-only' : ''} ${more}`;

function PlainButton({ variant, small, icon, busy, className, children, ...rest }: ButtonProps) {
  const Icon = busy ? LoaderCircle : icon;
  return (
    <button type="button" className={classes({ variant, small }, children, className)} aria-busy={busy} {...rest}>
      {Icon && <Icon size={15} className={busy ? 'spin' : undefined} aria-hidden />}
      {children}
    </button>
  );
}

function GuardedButton({ permission, scope, ...rest }: ButtonProps) {
  if (useCan(scope)(permission)) return <PlainButton {...rest} />;
  const explain = () => toast.error('Permission denied', missingPermission(permission));
  return (
    <PlainButton
      {...rest}
      type="button"
      variant="secondary"
      icon={Lock}
      aria-disabled
      title={`Requires ${permission}`}
      onClick={explain}
    />
  );
}

export function Button({ permission, scope, ...rest }: ButtonProps) {
  return permission ? <GuardedButton permission={permission} scope={scope} {...rest} /> : <PlainButton {...rest} />;
}

export function LinkButton({
  to,
  search,
  children,
  ...look
}: Look & { to: string; search?: Record<string, string>; children: ReactNode }) {
  if (!useCan(look.scope)(look.permission)) return <Button {...look}>{children}</Button>;
  return (
    <Link to={to} search={search} className={classes(look, children)}>
      {look.icon && <look.icon size={15} aria-hidden />}
      {children}
    </Link>
  );
}
