import { useQuery } from '@tanstack/react-query';
import { useNavigate, useParams, useRouter, useSearch } from '@tanstack/react-router';
import { whoamiQuery } from '../api/queries';

type Strings = Record<string, string | undefined>;

const PROJECT_KEY = 'hearth.project';

/** A `$name` segment of the page's path, or '' if it has none. */
export function useParam(name: string): string {
  return (useParams({ strict: false }) as Strings)[name] ?? '';
}

/** The project in the URL, else the last one used. It is '' for a user without projects. */
export function useProject(): string {
  const projects = useQuery(whoamiQuery).data?.projects ?? [];
  const known = [localStorage.getItem(PROJECT_KEY), 'default'].find((name) => name && projects.includes(name));
  return useParam('project') || (known ?? projects[0] ?? '');
}

export const rememberProject = (project: string) => localStorage.setItem(PROJECT_KEY, project);

/** A query parameter as state, so that it survives a reload and can be shared. '' removes it. */
export function useSearchParam(name: string): [string, (value: string) => void] {
  const navigate = useNavigate();
  const value = (useSearch({ strict: false }) as Strings)[name] ?? '';
  const set = (next: string) =>
    void navigate({ to: '.', search: (old: Strings) => ({ ...old, [name]: next }), replace: true, resetScroll: false });
  return [value, set];
}

/** Returns a function that opens a console path, which may have a query string. */
export function useGo(): (to: string) => void {
  const { history, basepath } = useRouter();
  return (to) => history.push(basepath + to);
}
