import { Link } from '@tanstack/react-router';
import { useEffect, type ReactNode } from 'react';
import { useSearchParam } from './routing';

interface PageProps {
  title: string;
  description?: ReactNode;
  /** The pages above this one. */
  breadcrumbs?: { label: string; to: string }[];
  /** Shown beside the title, such as a status. */
  badge?: ReactNode;
  actions?: ReactNode;
  children?: ReactNode;
}

export function Page({ title, description, breadcrumbs, badge, actions, children }: PageProps) {
  useEffect(() => {
    document.title = `${title} · Hearth`;
  }, [title]);
  return (
    <div className="page">
      <div className="page-header">
        <div>
          {breadcrumbs && (
            <nav className="breadcrumbs" aria-label="Breadcrumbs">
              {breadcrumbs.map(({ label, to }) => (
                <Link key={to} to={to} activeOptions={{ exact: true }}>
                  {label}
                </Link>
              ))}
            </nav>
          )}
          <div className="row">
            <h1>{title}</h1>
            {badge}
          </div>
          {description && <div className="muted">{description}</div>}
        </div>
        {actions && <div className="row">{actions}</div>}
      </div>
      {children}
    </div>
  );
}

/** Sections of a page. The current one is the query parameter `tab`, and only it is rendered. */
export function Tabs({ tabs, keep }: { tabs: ({ id: string; label: string; content: ReactNode } | false)[];
/** Query parameters that apply to all tabs. */
keep?: Record<string, string> }) {
  const [id] = useSearchParam('tab');
  const all = tabs.filter((tab) => !!tab);
  const current = all.find((tab) => tab.id === id) ?? all[0];
  return (
    <>
      <nav className="tabs" aria-label="Sections">
        {all.map((tab) => (
          <Link
            key={tab.id}
            to="."
            search={{ ...keep, tab: tab.id }}
            resetScroll={false}
            aria-current={tab === current ? 'page' : undefined}
          >
            {tab.label}
          </Link>
        ))}
      </nav>
      <div key={current?.id} className="stack">
        {current?.content}
      </div>
    </>
  );
}

interface SectionProps {
  title?: string;
  description?: ReactNode;
  actions?: ReactNode;
  children?: ReactNode;
}

/** A heading above content that has its own frame, such as a table. */
export function Section({
  title,
  description,
  actions,
  children,
  className = '',
}: SectionProps & { className?: string }) {
  return (
    <section className={`section ${className}`}>
      {(title || actions) && (
        <div className="section-header">
          <div>
            {title && <h2>{title}</h2>}
            {description && <div className="muted">{description}</div>}
          </div>
          {actions && <div className="row">{actions}</div>}
        </div>
      )}
      {children}
    </section>
  );
}

export const Card = (props: SectionProps) => <Section {...props} className="card" />;
