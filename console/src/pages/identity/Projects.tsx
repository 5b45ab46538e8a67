import { useQuery } from '@tanstack/react-query';
import { FolderKanban, Plus } from 'lucide-react';
import { useState } from 'react';
import { aegis, unwrap, type Aegis } from '../../api/client';
import { ifMatch } from '../../api/versions';
import {
  Button,
  FieldRow,
  FormDialog,
  LABELS_COLUMN,
  Link,
  NameField,
  Page,
  Table,
  Tabs,
  toast,
  useCan,
  useForm,
  useGo,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { DefaultQuota } from '../quota/limits';
import {
  editCurrent,
  inPath,
  labelActions,
  NameSelect,
  openForm,
  projectPath,
  projectsQuery,
  type Closable,
} from '../shared';
import { DeletedProjects } from './DeletedProjects';
import { DeleteProject } from './DeleteProject';
import { Hierarchy } from './Hierarchy';
import { foldersQuery, organisationsQuery } from './queries';

export function Projects() {
  const can = useCan('root');
  // Projects are created in an organisation or folder, so a role there is enough.
  const scopes = useQuery({
    queryKey: ['may-create-projects'],
    queryFn: () => unwrap(aegis.POST('/v1/search/where', { body: { action: 'iam.project.create' } })),
    refetchInterval: false,
  });
  const permission = scopes.data?.items.every((scope) => scope.startsWith('project/'))
    ? 'iam.project.create'
    : undefined;
  return (
    <Page
      title="Projects"
      description="Each project has its own resources, quota and members."
      actions={
        <>
          <Button permission={permission} onClick={() => openForm(RestoreProject, {})}>
            Restore deleted
          </Button>
          <Button variant="primary" icon={Plus} permission={permission} onClick={() => openForm(ProjectForm, {})}>
            Create project
          </Button>
        </>
      }
    >
      <Tabs
        tabs={[
          { id: 'projects', label: 'Projects', content: <ProjectTable /> },
          { id: 'hierarchy', label: 'Organisations and folders', content: <Hierarchy /> },
          can('iam.project.list') && { id: 'deleted', label: 'Deleted', content: <DeletedProjects /> },
          can('vmc.quota.get') && { id: 'quota', label: 'Default quota', content: <DefaultQuota /> },
        ]}
      />
    </Page>
  );
}

function ProjectTable() {
  const go = useGo();
  return (
    <Table
      label="projects"
      query={useQuery(projectsQuery)}
      rowKey={(project) => project.name}
      empty={{
        icon: FolderKanban,
        title: 'No projects',
        description: 'Create one, or ask an administrator for a role in one.',
      }}
      columns={[
        {
          header: 'Name',
          value: (project) => project.name,
          cell: ({ name }) => <Link to={projectPath(name, 'vms')}>{name}</Link>,
        },
        { header: 'Organisation', filter: true, value: (project) => project.organisation },
        { header: 'Folder', secondary: true, value: (project) => project.folder },
        LABELS_COLUMN,
      ]}
      rowActions={(project) => {
        const scope = `project/${project.name}`;
        return [
          { label: 'Access', run: () => go(projectPath(project.name, 'access')) },
          labelActions.project(project),
          { label: 'Quota and usage', run: () => go(projectPath(project.name, 'quota')) },
          {
            label: 'Move',
            permission: 'iam.project.update',
            scope,
            run: () =>
              editCurrent(aegis.GET('/v1/projects/{project}', { params: inPath(project.name) }), (existing) =>
                openForm(ProjectForm, { existing }),
              ),
          },
          {
            label: 'Delete',
            permission: 'iam.project.delete',
            scope,
            danger: true,
            separated: true,
            run: () => openForm(DeleteProject, { project: project.name }),
          },
        ];
      }}
    />
  );
}

/** Creates a project, or moves `existing`. */
function ProjectForm({ existing, onClose }: { existing?: Aegis['ProjectView'] } & Closable) {
  const { values, set, bind } = useForm({
    name: existing?.name ?? '',
    organisation: existing?.organisation ?? 'default',
    folder: existing?.folder ?? '',
  });
  const { name, organisation } = values;
  const body = { organisation, folder: values.folder || undefined };
  return (
    <FormDialog
      title={existing ? `Move project ${name}` : 'Create project'}
      description={existing && 'It will inherit the role bindings of its new folder and organisation instead.'}
      submitLabel={existing ? 'Move project' : 'Create project'}
      onClose={onClose}
      cli={cli(
        'project',
        existing ? 'move' : 'create',
        name,
        flag('organisation', organisation),
        flag('folder', body.folder),
      )}
      terraform={terraform('hearth_project', name, { name, ...body })}
      onSubmit={() =>
        existing
          ? aegis.PATCH('/v1/projects/{project}', { params: inPath(name), headers: ifMatch(existing), body })
          : aegis.POST('/v1/projects', { body: { name, ...body } })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      <FieldRow>
        <NameSelect
          label="Organisation"
          query={useQuery(organisationsQuery)}
          value={organisation}
          onChange={(next) => set({ organisation: next, folder: '' })}
        />
        <NameSelect
          label="Folder"
          optional="None"
          query={useQuery({ ...foldersQuery(organisation), enabled: !!organisation })}
          {...bind('folder')}
        />
      </FieldRow>
    </FormDialog>
  );
}

function RestoreProject({ onClose }: Closable) {
  const [name, setName] = useState('');
  return (
    <FormDialog
      title="Restore a deleted project"
      description="Its resources and role bindings come back with it."
      submitLabel="Restore project"
      onClose={onClose}
      cli={cli('project', 'undelete', name)}
      onSubmit={() =>
        aegis
          .POST('/v1/projects/{project}/undelete', { params: inPath(name) })
          .then(() => toast.success(`Restored project ${name}`))
      }
    >
      <NameField hint="The name that it had." value={name} onChange={setName} />
    </FormDialog>
  );
}
