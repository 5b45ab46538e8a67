import type { UseQueryResult } from '@tanstack/react-query';
import { CircleAlert, CircleCheck, Inbox, Info, Lock, SearchX, TriangleAlert, type LucideIcon } from 'lucide-react';
import { useEffect, useRef, type ReactNode } from 'react';
import { signInUrl } from '../api/client';
import { ApiError, isKind } from '../api/errors';
import { docsUrl } from '../lib/docs';
import { sentence } from '../lib/format';
import { Button } from './Button';

/** Opens a page of the documentation in a new tab. */
export const DocsLink = ({ page, children }: { page: string; children: ReactNode }) => (
  <a href={docsUrl(page)} target="_blank" rel="noreferrer">
    {children}
  </a>
);

const withLinks = (text: string) =>
  text.split(/\bdocs\/((?:[\w-]+\/)?[\w-]+\.md(?:#[\w-]+)?)/).map((part, index) =>
    index % 2 ? (
      <DocsLink key={index} page={part.replace('.md', '')}>
        docs/{part}
      </DocsLink>
    ) : (
      part
    ),
  );

/** Text from the API, in which backticks mark code. The path of a manual page becomes a link. */
export function Message({ text }: { text: string }) {
  return text.split(/`([^`]*)`/).map((part, index) => (index % 2 ? <code key={index}>{part}</code> : withLinks(part)));
}

/** What went wrong and what to do next. */
export function ErrorText({ error }: { error: unknown }) {
  const api = error instanceof ApiError ? error : undefined;
  if (api && (api.needsRecentSignIn || api.kind === 'unauthenticated')) {
    return (
      <p>
        {api.needsRecentSignIn ? 'Creating credentials requires a recent sign-in. ' : `${sentence(api.message)} `}
        <a href={signInUrl()} target="_blank" rel="noreferrer">
          Sign in again in a new tab
        </a>
        , then retry here.
      </p>
    );
  }
  const message = error instanceof Error ? error.message : String(error);
  return (
    <>
      <p>
        <Message text={[message, api?.hint].flatMap((text) => (text ? sentence(text) : [])).join(' ')} />
      </p>
      {api?.requestId && api.status >= 500 && <small>Request {api.requestId}</small>}
    </>
  );
}

const NOTICE_ICONS = { info: Info, success: CircleCheck, warning: TriangleAlert, danger: CircleAlert };

export function Notice({
  tone = 'info',
  title,
  action,
  children,
}: {
  tone?: keyof typeof NOTICE_ICONS;
  title?: ReactNode;
  action?: ReactNode;
  children?: ReactNode;
}) {
  const Icon = NOTICE_ICONS[tone];
  return (
    <div className={`notice ${tone}`}>
      <Icon size={16} aria-hidden />
      <div>
        {title && <strong>{title}</strong>}
        {children}
      </div>
      {action}
    </div>
  );
}

/** Renders nothing without an error. `reveal` scrolls a new error into view. */
export function ErrorNotice({ error, title, reveal }: { error: unknown; title?: string; reveal?: boolean }) {
  const element = useRef<HTMLDivElement>(null);
  useEffect(() => {
    if (reveal) element.current?.scrollIntoView({ block: 'nearest' });
  }, [error, reveal]);
  if (error == null) return null;
  return (
    <div role="alert" ref={element}>
      <Notice tone="danger" title={title}>
        <ErrorText error={error} />
      </Notice>
    </div>
  );
}

export interface EmptyStateProps {
  icon?: LucideIcon;
  title: string;
  description?: ReactNode;
  action?: ReactNode;
}

export function EmptyState({ icon: Icon = Inbox, title, description, action }: EmptyStateProps) {
  return (
    <div className="empty">
      <span className="empty-icon">
        <Icon size={20} aria-hidden />
      </span>
      <strong>{title}</strong>
      {description && <div className="muted">{description}</div>}
      {action}
    </div>
  );
}

export function ErrorState({ error, retry }: { error: unknown; retry?: () => unknown }) {
  const description = <ErrorText error={error} />;
  if (isKind(error, 'permission_denied'))
    return <EmptyState icon={Lock} title="Permission denied" description={description} />;
  if (isKind(error, 'not_found')) return <EmptyState icon={SearchX} title="Not found" description={description} />;
  return (
    <div role="alert">
      <EmptyState
        icon={CircleAlert}
        title="Could not load this"
        description={description}
        action={retry && <Button onClick={() => retry()}>Retry</Button>}
      />
    </div>
  );
}

export function Loading() {
  return (
    <div className="skeleton" role="status" aria-label="Loading">
      <span />
      <span />
      <span />
    </div>
  );
}

export type QueryState<T> = Pick<UseQueryResult<T>, 'data' | 'error'> & { refetch?: () => unknown };

/** Shows a query's loading or error state, then its data. Data that could not be refreshed stays, with a warning. */
export function Loaded<T>({ query, children }: { query: QueryState<T>; children: (data: T) => ReactNode }) {
  const { data, error } = query;
  const isGone = isKind(error, 'not_found') || isKind(error, 'permission_denied');
  if (error && (data === undefined || isGone)) return <ErrorState error={error} retry={query.refetch} />;
  if (data === undefined) return <Loading />;
  return (
    <>
      <ErrorNotice error={error} title="This may be out of date" />
      {children(data)}
    </>
  );
}
