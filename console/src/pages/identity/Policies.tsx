// The policies behind an authorization decision, in words. The API names them by ID.
import { useQuery } from '@tanstack/react-query';
import { isDenied } from '../../api/errors';
import { queryClient } from '../../api/queries';
import { Loaded, None } from '../../kit';
import { projectsQuery } from '../shared';
import { scopeName } from './Bindings';
import { bindingsQuery, deniesQuery, foldersQuery } from './queries';
import { kindOf, useSubjectName } from './SubjectField';

const DESCRIPTIONS: Record<string, string> = {
  binding: 'A role binding that you cannot see, or that was deleted',
  deny: 'A deny policy that you cannot see, or that was deleted',
  boundary: 'The permission boundary',
  'token-scope': 'The restrictions of the token or API key',
  'platform/disabled-principal': 'The account is disabled',
  'platform/everyone-signed-in': 'Everyone who is signed in has this permission',
  'platform/break-glass': 'Root access to a control-plane node',
};

const ifVisible = <T,>(list: Promise<T[]>) =>
  list.catch((error: unknown): T[] | Promise<T[]> => (isDenied(error) ? [] : Promise.reject(error)));

/** A scope and those that it inherits from, as far as the user can see them. */
async function withAncestors(scope: string): Promise<string[]> {
  const [kind, name] = scope.split('/');
  const projects = kind === 'project' ? await ifVisible(queryClient.fetchQuery(projectsQuery)) : [];
  const project = projects.find((one) => one.name === name);
  const organisation = kind === 'project' ? project?.organisation : name;
  const scopes = new Set([scope, 'root']);
  if (!organisation) return [...scopes];
  const folders = await ifVisible(queryClient.fetchQuery(foldersQuery(organisation)));
  scopes.add(`organisation/${organisation}`);
  if (project?.folder) scopes.add(`folder/${organisation}/${project.folder}`);
  // The loop also visits what it adds.
  for (const known of scopes) scopes.add(folders.find(({ path }) => path === known)?.parent ?? 'root');
  return [...scopes];
}

async function policiesOf(scope: string) {
  const scopes = await withAncestors(scope);
  const bindings = await Promise.all(
    scopes.map((on) => ifVisible(queryClient.fetchQuery({ ...bindingsQuery(on), staleTime: 0 }))),
  );
  const denies = await Promise.all(
    scopes.map((on) => ifVisible(queryClient.fetchQuery({ ...deniesQuery(on), staleTime: 0 }))),
  );
  return { bindings: bindings.flat(), denies: denies.flat() };
}

export function Policies({ references = [], scope }: { references?: string[]; scope: string }) {
  const subjectName = useSubjectName();
  const enabled = references.length > 0;
  const query = useQuery({
    queryKey: ['policies', scope, references],
    queryFn: () => policiesOf(scope),
    refetchInterval: false,
    enabled,
  });
  function describe(reference: string) {
    const [kind = '', id] = reference.split('/');
    const binding = query.data?.bindings.find((one) => one.id === id);
    if (binding)
      return `The role ${binding.role} of the ${kindOf(binding.subject)} ${subjectName(binding.subject)} on ${scopeName(binding.on)}`;
    const deny = query.data?.denies.find((one) => one.id === id);
    if (deny) return `The deny policy for ${deny.actions.join(', ')} on ${scopeName(deny.on)}`;
    return DESCRIPTIONS[reference] ?? DESCRIPTIONS[kind] ?? reference;
  }
  if (!enabled) return <None />;
  return (
    <Loaded query={query}>
      {() =>
        references.map((one) => (
          <div key={one} title={one}>
            {describe(one)}
          </div>
        ))
      }
    </Loaded>
  );
}
