import { useQuery } from '@tanstack/react-query';
import { aegis, unwrap } from '../api/client';
import { whoamiQuery } from '../api/queries';
import { useParam } from './routing';

/**
 * Returns a test of whether the user may have a permission on `scope` (default: the URL's project, else `root`).
 * It is true while unknown, and for users with conditional bindings: the server decides in any case.
 */
export function useCan(scope?: string): (permission?: string) => boolean {
  const project = useParam('project');
  const on = scope ?? (project ? `project/${project}` : 'root');
  const conditional = useQuery(whoamiQuery).data?.bindings.some((binding) => binding.condition);
  const { data } = useQuery({
    queryKey: ['permissions', on],
    queryFn: async () => (await unwrap(aegis.POST('/v1/search/what', { body: { on } }))).items,
    staleTime: 60_000,
    refetchInterval: false,
    retryOnMount: false,
  });
  return (permission) => !permission || !data || !!conditional || data.includes(permission);
}

export const missingPermission = (permission = '') =>
  `You need the permission \`${permission}\`. Ask an administrator for a role that has it.`;
