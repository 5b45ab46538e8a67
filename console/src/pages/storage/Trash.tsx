type Item = Vmc['TrashItem'];
export const KIND_NAMES = { vm: 'VM', volume: 'Volume' };

/** What could not be kept stays on screen until it is dismissed. */
export function reportAdoption(verb: string, { name, notes }: Vmc['Adoption']) {
  toast.success(`${verb} ${name}`);
  if (notes.length > 0) openDetails(`${verb} ${name}`, <Warnings items={notes} />);
}

function RestoreItem({ project, item, onClose }: { project: string; item: Item } & Closable) {
  const { values, bind } = useForm({ name: item.name, overwrite: false });
  const { overwrite } = values;
  const name = overwrite || values.name === item.name ? undefined : values.name;
  return <FormDialog title={`Restore ${item.name}`} description={item.kind === 'vm' && 'It comes back stopped, with its addresses and volumes where those are still free.'} submitLabel="Restore" onClose={onClose}
    cli={cli('trash', 'restore', item.id, flag('name', name), flag('overwrite', overwrite), flag('project', project))}
    onSubmit={async () => reportAdoption('Restored', await unwrap(vmc.POST('/v1/projects/{project}/trash/{item}/restore', { params: { path: { project, item: item.id } }, body: { name, overwrite } })))}>
    {item.reason !== 'deleted' && <Checkbox label={`Put the disks back into ${item.name}`} hint="Its present disks go to the trash. A VM must be stopped." {...bind('overwrite')} />}
    {!overwrite && <NameField hint="Choose another name if this one is in use." {...bind('name')} />}
  </FormDialog>;
}

const purge = (project: string, { id, name, size_bytes, volumes, snapshots }: Item) => openConfirm({
  title: `Purge ${name}`, submitLabel: 'Purge',
  loses: [`All of its data (${formatBytes(size_bytes)})`, volumes.length > 0 && `Volumes: ${volumes.join(', ')}`, snapshots.length > 0 && `Snapshots: ${snapshots.join(', ')}`],
  typeToConfirm: name, cli: cli('trash', 'purge', id, flag('project', project)),
  onSubmit: () => vmc.DELETE('/v1/projects/{project}/trash/{item}', { params: { path: { project, item: id } } }),
});

export function Trash() {
  const project = useProject();
  const query = useQuery({ queryKey: ['trash', project], queryFn: () => listAll((query) => vmc.GET('/v1/projects/{project}/trash', { params: { ...inPath(project), query } })) });
  return <Page title="Trash" description="Deleted VMs and volumes, and overwritten disks. They are purged early if space runs short.">
    <Table label="trash items" query={query} rowKey={(item) => `${item.name} ${item.id}`} empty={{ icon: Trash2, title: 'The trash is empty' }}
      columns={[
        { header: 'Name', value: (item) => item.name },
        { header: 'Kind', filter: true, value: (item) => KIND_NAMES[item.kind] },
        { header: 'Reason', filter: true, secondary: true, value: (item) => item.reason },
        { header: 'Node', secondary: true, value: (item) => item.node },
        { header: 'Space used', secondary: true, align: 'right', value: (item) => item.used_bytes, cell: (item) => formatBytes(item.used_bytes) },
        { header: 'Since', secondary: true, value: (item) => item.created_at, cell: (item) => <Time value={item.created_at} /> },
        { header: 'Expires', cell: (item) => (item.expires_at ? <Time value={item.expires_at} /> : 'Never') },
      ]}
      rowActions={(item) => [
        { label: 'Restore', permission: `vmc.${item.kind}.create`, run: () => openForm(RestoreItem, { project, item }) },
        { label: 'Purge', permission: `vmc.${item.kind}.delete`, danger: true, run: () => purge(project, item) },
      ]} />
  </Page>;
}
