type Deleted = Aegis['Page_DeletedProject']['items'][number];

const remainsOf = ({ resources }: Deleted) => resources.filter(({ used, kind }) => used && !kind.endsWith('_bytes')).map(({ used, description }) => `${description}: ${used}`);

const undeleteProject = ({ id, name }: Deleted) => openSettings<{ name: string; without_bindings?: boolean }>({
  title: `Restore project ${name}`, submitLabel: 'Restore project', initial: { name },
  settings: { name: { label: 'Name', kind: 'name' }, without_bindings: { label: 'Discard its role bindings', kind: 'checkbox' } },
  cli: ({ flags }) => cli('project', 'undelete', id, flags),
  onSubmit: ({ values }) => aegis.POST('/v1/projects/{project}/undelete', { params: { ...inPath(id), query: values } }),
});

const purge = (project: Deleted) => openConfirm({
  title: `Purge project ${project.name}`, submitLabel: 'Purge project', loses: ['Its backups, trash and settings', ...remainsOf(project)], typeToConfirm: project.name,
  cli: cli('project', 'purge', project.id), onSubmit: () => aegis.DELETE('/v1/deleted-projects/{id}', { params: { path: { id: project.id } } }),
});

export function DeletedProjects() {
  const query = useQuery({ queryKey: ['deleted-projects'], queryFn: () => listAll((query) => aegis.GET('/v1/deleted-projects', { params: { query } })) });
  return <Table label="deleted projects" query={query} rowKey={({ name, id }) => `${name} ${id}`} empty={{ icon: Trash2, title: 'No deleted projects' }}
    columns={[
      { header: 'Name', value: (project) => project.name },
      { header: 'Deleted', value: (project) => project.deleted_ms, cell: (project) => <Time value={project.deleted_ms} /> },
      { header: 'Still has', secondary: true, value: (project) => remainsOf(project).join(', ') },
    ]}
    rowActions={(project) => [{ label: 'Restore', permission: 'iam.project.create', run: () => undeleteProject(project) }, { label: 'Purge', permission: 'iam.project.delete', danger: true, run: () => purge(project) }]} />;
}
