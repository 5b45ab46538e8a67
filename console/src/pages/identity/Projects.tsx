import { useQuery } from '@tanstack/react-query';
import { FolderKanban, Plus } from 'lucide-react';
import { useState } from 'react';
import { aegis, type Aegis } from '../../api/client';
import { Button, FieldRow, FormDialog, Link, NameField, Page, Table, toast, useForm, useGo } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { NameSelect, inPath, openForm, projectPath, projectsQuery, type Closable } from '../shared';
import { DeleteProject } from './DeleteProject';
import { foldersQuery, organisationsQuery } from './queries';

export function Projects() {
  const go = useGo();
  return (
    <Page
      title="Projects"
      description="Each project has its own resources, quota and members."
      actions={
        <>
          <Button onClick={() => openForm(RestoreProject, {})}>Restore deleted</Button>
          {/* Projects can be created in any organisation or folder, so only the server knows who may. */}
          <Button variant="primary" icon={Plus} onClick={() => openForm(ProjectForm, {})}>
            Create project
          </Button>
        </>
      }
    >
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
        ]}
        rowActions={(project) => {
          const scope = `project/${project.name}`;
          return [
            { label: 'Access', run: () => go(projectPath(project.name, 'access')) },
            { label: 'Quota and usage', run: () => go(projectPath(project.name, 'quota')) },
            {
              label: 'Move',
              permission: 'iam.project.update',
              scope,
              run: () => openForm(ProjectForm, { existing: project }),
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
    </Page>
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
          ? aegis.PATCH('/v1/projects/{project}', { params: inPath(name), body })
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
