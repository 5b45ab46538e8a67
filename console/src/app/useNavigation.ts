import { useCan, useProject } from '../kit';
import { inProject, navigation } from './areas';

/** The navigation entries that the user can open. */
export function useNavigation() {
  const project = useProject();
  const canInProject = useCan(project ? `project/${project}` : 'root');
  const canInCluster = useCan('root');
  return navigation
    .filter(({ path, permission }) =>
      path.includes('$project') ? project && canInProject(permission) : canInCluster(permission),
    )
    .map((entry) => ({ ...entry, to: inProject(entry.path, project) }));
}
