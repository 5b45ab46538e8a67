import { useQuery } from '@tanstack/react-query';
import { X } from 'lucide-react';
import { useState } from 'react';
import { isActive, operationsPage } from '../../api/operations';
import { acrossProjects, whoamiQuery } from '../../api/queries';
import { Button, Checkbox, useCan, useParam, useProject } from '../../kit';
import { usePaged, type Closable } from '../shared';
import { TaskTable, type Task } from './TaskTable';

const POLL_MS = 2000;
const MAX_ACROSS_PROJECTS = 200;

/** The newest page of the cluster's tasks and of each project's. */
async function everywhere(projects: string[], withCluster: boolean) {
  const items = await acrossProjects<Task>(withCluster ? ['', ...projects] : projects, async (project) =>
    (await operationsPage(project)).items.map((task) => ({ ...task, ofCluster: !project })),
  );
  return {
    items: items
      .sort((a, b) => Number(isActive(b)) - Number(isActive(a)) || b.id.localeCompare(a.id))
      .slice(0, MAX_ACROSS_PROJECTS),
  };
}

/** Stays open below the page while the user works. */
export default function TaskPanel({ onClose }: Closable) {
  const project = useProject();
  const projects = useQuery(whoamiQuery).data?.projects ?? [];
  const withCluster = useCan('root')('vmc.node.list');
  const [all, setAll] = useState(!useParam('project'));
  const { query, more } = usePaged<Task>(
    ['tasks', all ? projects : project],
    (token) => (all ? everywhere(projects, withCluster) : operationsPage(project, token)),
    POLL_MS + (all ? 500 * projects.length : 0),
  );
  return (
    <section className="task-panel stack" aria-label="Tasks">
      <TaskTable
        query={query}
        withProject={all}
        toolbar={
          <>
            <Checkbox label={withCluster ? 'Whole cluster' : 'All projects'} value={all} onChange={setAll} />
            <Button variant="ghost" icon={X} aria-label="Close tasks" onClick={onClose} />
          </>
        }
      />
      {more}
    </section>
  );
}
