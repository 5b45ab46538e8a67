import { Link } from '@tanstack/react-router';

const ALL_VIEWS = Object.keys(VIEWS) as View[];
const viewOf = (section?: NavSection) => ALL_VIEWS.find((view) => VIEWS[view].some((one) => one === section));

export function Sidebar({ onNavigate }: { onNavigate: () => void }) {
  const entries = useNavigation();
  const path = useLocation({ select: ({ pathname }) => pathname });
  const isInProject = !!useParam('project');
  // The view follows the page, until another one is chosen there.
  const [chosen, choose] = useState<{ path: string; view: View }>();
  if (chosen && chosen.path !== path) choose(undefined);
  const views = ALL_VIEWS.filter((view) => entries.some(({ section }) => viewOf(section) === view));
  const page = entries.find(({ to }) => path === to || path.startsWith(`${to}/`));
  const wanted = chosen?.view ?? (isInProject ? 'Project' : page ? viewOf(page.section) : 'System');
  const current = views.find((view) => view === wanted) ?? views[0];
  const group = (section: NavSection) => {
    const links = entries.filter((entry) => entry.section === section);
    return links.length > 0 && (
      <div key={section} role="group" aria-label={section}>
        {section !== 'Home' && <p aria-hidden>{section}</p>}
        {links.map(({ to, label, icon: Icon }) => (
          <Link key={to} to={to} activeOptions={{ exact: to === '/' || to === '/projects', includeSearch: false }} onClick={onNavigate}>
            <Icon size={16} aria-hidden />
            {label}
          </Link>
        ))}
      </div>
    );
  };
  return (
    <nav className="sidebar" aria-label="Main">
      {group('Home')}
      <div className="views" role="group" aria-label="Views">
        {views.map((view) => <button key={view} type="button" aria-pressed={view === current} onClick={() => choose({ path, view })}>{view}</button>)}
      </div>
      {current && VIEWS[current].map(group)}
    </nav>
  );
}
