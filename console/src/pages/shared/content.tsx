import type { ReactNode } from 'react';
import {
  ActionButton,
  Badge,
  Link,
  Loaded,
  Menu,
  Message,
  None,
  Notice,
  Page,
  type Actions,
  type QueryState,
  type Tone,
} from '../../kit';
import { sentence } from '../../lib/format';
import { projectPath } from './text';

const TONES: [Tone, string][] = [
  ['success', 'active attached done enabled healthy intact joined ok ready running succeeded'],
  ['info', 'available discovered invited'],
  ['warning', 'cordoned doubted full maintenance partial'],
  ['danger', 'blocked corrupt damaged down failed unavailable unhealthy'],
];
const IN_PROGRESS = /ing$|^begun$/;

/** A state as the API names it. */
export function StateBadge({ state, busy }: { state: string; busy?: boolean }) {
  const tone = busy ? undefined : TONES.find(([, states]) => states.split(' ').includes(state))?.[0];
  const isBusy = busy ?? (!tone && IN_PROGRESS.test(state));
  return (
    <Badge tone={isBusy ? 'info' : tone} dot busy={isBusy}>
      {state}
    </Badge>
  );
}

/** Looks like a link, and opens a dialog. */
export function TextButton({ onClick, children }: { onClick: () => void; children: ReactNode }) {
  return (
    <button type="button" className="text-button" onClick={onClick}>
      {children}
    </button>
  );
}

export const Mono = ({ children }: { children: ReactNode }) =>
  children == null || children === '' ? <None /> : <span className="mono wrap">{children}</span>;

export function Chips({ items }: { items?: readonly string[] | null }) {
  if (!items?.length) return <None />;
  return (
    <span className="labels">
      {items.map((item, index) => (
        <code key={index}>{item}</code>
      ))}
    </span>
  );
}

export const VmLink = ({ project, vm }: { project: string; vm?: string | null }) =>
  vm ? <Link to={projectPath(project, 'vms', vm)}>{vm}</Link> : <None />;

export function VmLinks({ project, vms }: { project: string; vms?: string[] }) {
  if (!vms?.length) return <None />;
  return (
    <span className="labels">
      {vms.map((vm) => (
        <VmLink key={vm} project={project} vm={vm} />
      ))}
    </span>
  );
}

interface DetailPageProps<T> {
  title: string;
  parent: { label: string; to: string };
  query: QueryState<T>;
  badge?: (data: T) => ReactNode;
  /** The first two that can be used now become buttons; the rest are in a menu. */
  actions?: (data: T) => Actions;
  children: (data: T) => ReactNode;
}

/** The page of one resource. */
export function DetailPage<T>({ title, parent, query, badge, actions, children }: DetailPageProps<T>) {
  const { data } = query;
  const all = (data === undefined ? [] : (actions?.(data) ?? [])).filter((action) => !!action);
  const buttons = all.filter((action) => !action.danger && !action.disabled).slice(0, 2);
  const header = (
    <>
      {buttons.map((action) => (
        <ActionButton key={action.label} action={action} />
      ))}
      <Menu actions={all.filter((action) => !buttons.includes(action))} />
    </>
  );
  return (
    <Page title={title} breadcrumbs={[parent]} badge={data !== undefined && badge?.(data)} actions={header}>
      <Loaded query={query}>{children}</Loaded>
    </Page>
  );
}

/** Messages from the API that need attention. Missing ones are left out. */
export function Warnings({
  items,
  tone = 'warning',
}: {
  items?: (string | null | undefined)[];
  tone?: 'warning' | 'danger';
}) {
  return items?.map(
    (text) =>
      text && (
        <Notice key={text} tone={tone}>
          <p>
            <Message text={sentence(text)} />
          </p>
        </Notice>
      ),
  );
}
