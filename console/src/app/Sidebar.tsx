import { Link } from '@tanstack/react-router';
import { SECTIONS } from './area';
import { useNavigation } from './useNavigation';

export function Sidebar({ onNavigate }: { onNavigate: () => void }) {
  const entries = useNavigation();
  return (
    <nav className="sidebar" aria-label="Main">
      {SECTIONS.filter((section) => entries.some((entry) => entry.section === section)).map((section) => (
        <div key={section} role="group" aria-label={section}>
          {section !== 'Home' && <p aria-hidden>{section}</p>}
          {entries
            .filter((entry) => entry.section === section)
            .map(({ to, label, icon: Icon }) => (
              <Link
                key={to}
                to={to}
                activeOptions={{
                  exact: !to.includes('/', 1) && entries.some((other) => other.to !== to && other.to.startsWith(to)),
                  includeSearch: false,
                }}
                onClick={onNavigate}
              >
                <Icon size={16} aria-hidden />
                {label}
              </Link>
            ))}
        </div>
      ))}
    </nav>
  );
}
