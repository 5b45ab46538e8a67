import { useQuery } from '@tanstack/react-query';
import { Link, Outlet, useLocation, useMatches } from '@tanstack/react-router';
import { MenuIcon, Search } from 'lucide-react';
import { lazy, Suspense, useEffect, useState } from 'react';
import { isKind } from '../api/errors';
import { whoamiQuery } from '../api/queries';
import { Button, ErrorState, Loading, toast } from '../kit';
import { DialogHost } from '../kit/Dialog';
import { Toasts } from '../kit/Toasts';
import { HelpLink } from './HelpLink';
import { ProjectSwitcher } from './ProjectSwitcher';
import { Sidebar } from './Sidebar';
import { TaskToggle } from './TaskToggle';
import { UserMenu } from './UserMenu';

/** Stands in for a panel whose script did not load, in an outage or after an upgrade. The page keeps its entries. */
function NotLoaded({ onClose }: { onClose: () => void }) {
  useEffect(() => {
    toast.error('Cannot load this part of the console', 'reload the page once the cluster responds');
    onClose();
  }, [onClose]);
  return <></>;
}

const Palette = lazy(() => import('./Palette').catch(() => ({ default: NotLoaded })));
const TaskPanel = lazy(() => import('../pages/tasks/TaskPanel').catch(() => ({ default: NotLoaded })));

const Brand = () => (
  <Link to="/" className="brand" aria-label="Hearth">
    <img src={`${import.meta.env.BASE_URL}icon.svg`} alt="" width={24} height={24} />
    <span>Hearth</span>
  </Link>
);

/** The documentation calls no API, so that the runbooks open while nobody can sign in. */
export function Layout() {
  const isDocs = useMatches({ select: (matches) => String(matches.at(-1)?.routeId) === '/docs/$' });
  if (!isDocs) return <SignedInLayout />;
  return (
    <>
      <header className="topbar docs-topbar">
        <Brand />
      </header>
      <main id="main" className="docs-main">
        <Outlet />
      </main>
      <Toasts />
    </>
  );
}

function SignedInLayout() {
  const whoami = useQuery(whoamiQuery);
  const path = useLocation({ select: (location) => location.pathname });
  // The phone's menu closes when the page changes.
  const [menuPath, setMenuPath] = useState<string>();
  const [paletteOpen, setPaletteOpen] = useState(false);
  const [tasksOpen, setTasksOpen] = useState(false);
  const menuOpen = menuPath === path;

  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (event.key !== 'k' || !(event.ctrlKey || event.metaKey) || event.defaultPrevented) return;
      event.preventDefault();
      setPaletteOpen((open) => !open);
    };
    addEventListener('keydown', onKey);
    return () => removeEventListener('keydown', onKey);
  }, []);

  if (!whoami.data) {
    const failed = whoami.error && !isKind(whoami.error, 'unauthenticated');
    return (
      <main className="splash">
        {failed ? <ErrorState error={whoami.error} retry={whoami.refetch} /> : <Loading />}
      </main>
    );
  }
  return (
    <div className="app" data-menu-open={menuOpen}>
      <header className="topbar">
        <a className="skip-link" href="#main">
          Skip to content
        </a>
        <Button
          className="menu-toggle"
          variant="ghost"
          icon={MenuIcon}
          aria-label="Menu"
          aria-expanded={menuOpen}
          onClick={() => setMenuPath(menuOpen ? undefined : path)}
        />
        <Brand />
        <ProjectSwitcher />
        <button type="button" className="palette-trigger" aria-label="Search" onClick={() => setPaletteOpen(true)}>
          <Search size={15} aria-hidden />
          <span>Search</span>
          <kbd aria-hidden data-keys={navigator.userAgent.includes('Mac') ? '⌘ K' : 'Ctrl K'} />
        </button>
        <TaskToggle isOpen={tasksOpen} onClick={() => setTasksOpen(!tasksOpen)} />
        <HelpLink />
        <UserMenu subject={whoami.data.subject} />
      </header>
      <Sidebar onNavigate={() => setMenuPath(undefined)} />
      <main id="main" tabIndex={-1}>
        <Outlet />
      </main>
      <Suspense>{paletteOpen && <Palette onClose={() => setPaletteOpen(false)} />}</Suspense>
      <Suspense>{tasksOpen && <TaskPanel onClose={() => setTasksOpen(false)} />}</Suspense>
      <DialogHost key={path} />
      <Toasts />
    </div>
  );
}
