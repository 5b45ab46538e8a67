import { useQuery } from '@tanstack/react-query';
import { useLocation } from '@tanstack/react-router';
import { Check, ChevronsUpDown, Folder } from 'lucide-react';
import { useEffect } from 'react';
import { whoamiQuery } from '../api/queries';
import { Menu, useGo, useProject } from '../kit';
import { rememberProject } from '../kit/routing';

export function ProjectSwitcher() {
  const project = useProject();
  const projects = useQuery(whoamiQuery).data?.projects ?? [];
  const list = useLocation({ select: ({ pathname }) => /\/projects\/[^/]+\/([^/]+)/.exec(pathname)?.[1] });
  const go = useGo();
  useEffect(() => rememberProject(project), [project]);
  if (!project) return null;
  return (
    <Menu
      align="start"
      actions={projects.map((name) => ({
        label: name,
        icon: name === project ? Check : Folder,
        run: () => go(`/projects/${name}/${list ?? 'vms'}`),
      }))}
    >
      <button type="button" className="button ghost project-switcher" aria-label={`Project: ${project}`}>
        <Folder size={15} aria-hidden />
        <span>{project}</span>
        <ChevronsUpDown size={14} aria-hidden />
      </button>
    </Menu>
  );
}
