type Application = Aegis['Application'];
const paramsOf = (application: string) => ({ path: { application } });
const read = (name: string) => aegis.GET('/v1/applications/{application}', { params: paramsOf(name) });

const editApplication = (existing?: Application) => openSettings<Omit<Application, 'resources'>>({
  title: existing ? `Edit application ${existing.name}` : 'Add application', submitLabel: existing ? 'Save' : 'Add application', isEdit: !!existing,
  settings: {
    name: !existing && NAME_SETTING,
    actions: { label: 'Actions', kind: 'list', required: true, placeholder: 'page.read, page.edit', hint: 'Roles name them APPLICATION.TYPE.VERB.', flag: false },
    on: { label: 'Scope of its resources', placeholder: 'root', required: 'once-set' },
  },
  initial: existing,
  cli: ({ values, flags }) => cli('iam', 'application', 'set', existing?.name ?? values.name, values.actions, flags),
  async onSubmit({ values: { name, ...body } }) {
    if (!existing) await requireNew('an application', read(name));
    await aegis.PUT('/v1/applications/{application}', { params: paramsOf(existing?.name ?? name), headers: ifMatch(existing), body });
  },
});

const deleteApplication = (name: string) => openConfirm({
  title: `Delete application ${name}`, submitLabel: 'Delete application', loses: ['Its actions and listed resources'],
  cli: cli('iam', 'application', 'delete', name), onSubmit: () => aegis.DELETE('/v1/applications/{application}', { params: paramsOf(name) }),
});

export function Applications() {
  const query = useQuery({ queryKey: ['applications'], queryFn: () => listAll((query) => aegis.GET('/v1/applications', { params: { query } })) });
  return <Table label="applications" query={query} rowKey={(one) => one.name} empty={{ icon: AppWindow, title: 'No applications', description: 'An application adds its own permissions to roles, and checks them through AuthZEN.' }}
    toolbar={<Button icon={Plus} permission="iam.application.set" onClick={() => editApplication()}>Add application</Button>}
    columns={[{ header: 'Name', value: (one) => one.name }, { header: 'Actions defined', cell: (one) => <Chips items={one.actions} /> }, { header: 'Scope', secondary: true, value: (one) => one.on }]}
    rowActions={({ name }) => [
      { label: 'Edit', permission: 'iam.application.set', run: () => editCurrent(read(name), editApplication) },
      { label: 'Delete', permission: 'iam.application.delete', danger: true, run: () => deleteApplication(name) },
    ]} />;
}
