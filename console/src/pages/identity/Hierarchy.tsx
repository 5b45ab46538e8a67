/** An organisation, or one of its folders. */
interface Scope { organisation: string; folder?: string; path: string; parent?: string }

const createOrganisation = () => openSettings<Aegis['NewOrganisation']>({
  title: 'Create organisation', submitLabel: 'Create organisation', settings: { name: NAME_SETTING },
  cli: ({ values }) => cli('iam', 'organisation', 'create', values.name), onSubmit: ({ values }) => aegis.POST('/v1/organisations', { body: values }),
});

const createFolder = ({ organisation, folder: parent }: Scope) => openSettings<Aegis['NewFolder']>({
  title: `Create a folder in ${parent ?? organisation}`, submitLabel: 'Create folder', settings: { name: NAME_SETTING },
  cli: ({ values }) => cli('iam', 'folder', 'create', values.name, flag('organisation', organisation), flag('parent', parent)),
  onSubmit: ({ values }) => aegis.POST('/v1/organisations/{organisation}/folders', { params: { path: { organisation } }, body: { ...values, parent } }),
});

function moveFolder(organisation: string, folder: string, all: Scope[]) {
  const params = { path: { organisation, folder } };
  const options = all.flatMap((other) => (other.organisation === organisation && other.folder !== folder ? other.folder ?? [] : []));
  editCurrent(aegis.GET('/v1/organisations/{organisation}/folders/{folder}', { params }), (current) => openSettings<Aegis['FolderMove']>({
    title: `Move folder ${folder}`, description: 'Its contents will inherit the policies of the new parent instead.', submitLabel: 'Move folder', isEdit: true,
    settings: { parent: { label: 'Parent folder', options, placeholder: 'None' } }, initial: { parent: current.parent.split('/')[2] },
    cli: ({ flags }) => cli('iam', 'folder', 'move', folder, flag('organisation', organisation), flags),
    onSubmit: ({ values }) => aegis.PATCH('/v1/organisations/{organisation}/folders/{folder}', { params, headers: ifMatch(current), body: values }),
  }));
}

const deleteScope = ({ organisation, folder }: Scope) => openPrompt({
  title: `Delete ${folder ?? organisation}`, description: 'It must be empty.', submitLabel: 'Delete', danger: true,
  cli: folder ? cli('iam', 'folder', 'delete', folder, flag('organisation', organisation)) : cli('iam', 'organisation', 'delete', organisation),
  onSubmit: () => folder ? aegis.DELETE('/v1/organisations/{organisation}/folders/{folder}', { params: { path: { organisation, folder } } }) : aegis.DELETE('/v1/organisations/{organisation}', { params: { path: { organisation } } }),
});

export function Hierarchy() {
  const go = useGo();
  const { data, error } = useQuery(organisationsQuery);
  const folders = useQueries({ queries: (data ?? []).map(({ name }) => foldersQuery(name)) });
  const scopes = data?.flatMap(({ name: organisation }, index): Scope[] => [{ organisation, path: `organisation/${organisation}` }, ...(folders[index]?.data ?? []).map(({ name, path, parent }) => ({ organisation, folder: name, path, parent }))]);
  return <Table label="organisations and folders" query={{ data: scopes, error }} rowKey={(one) => one.path} empty={{ icon: Folder, title: 'No organisations' }}
    toolbar={<Button icon={Plus} permission="iam.organisation.create" onClick={createOrganisation}>Create organisation</Button>}
    columns={[
      { header: 'Name', value: (one) => one.folder ?? one.organisation },
      { header: 'Kind', filter: true, value: (one) => kindOf(one.path) },
      { header: 'In', secondary: true, value: (one) => one.parent && nameOf(one.parent) },
    ]}
    rowActions={(one) => {
      const { organisation, folder, path: scope } = one;
      return [
        { label: 'Policies', run: () => go(`/bindings?on=${scope}`) },
        { label: 'Create folder', permission: 'iam.folder.create', scope, run: () => createFolder(one) },
        !!folder && { label: 'Move', permission: 'iam.folder.update', scope, run: () => moveFolder(organisation, folder, scopes ?? []) },
        { label: 'Delete', permission: `iam.${kindOf(scope)}.delete`, scope, danger: true, run: () => deleteScope(one) },
      ];
    }} />;
}
