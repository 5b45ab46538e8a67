type Orphan = Vmc['Orphan'];

export function Storage() {
  return <Page title="Storage" description="The nodes’ local pools. Disks are thin, so they may use less than is allocated to them.">
    <Tabs tabs={[{ id: 'pools', label: 'Pools', content: <PoolTable /> }, { id: 'orphans', label: 'Orphans', content: <Orphans /> }]} />
  </Page>;
}

const adoptOrphan = (orphan: Orphan, projects: string[]) => openSettings<Vmc['OrphanAdopt']>({
  title: `Adopt ${orphan.name ?? orphan.id}`, submitLabel: 'Adopt',
  settings: { project: { label: 'Project', options: projects, required: true }, name: { label: 'Name', kind: 'name' } },
  initial: { name: orphan.name, project: orphan.project_exists ? orphan.project : undefined },
  cli: ({ flags }) => cli('orphan', 'adopt', orphan.id, flags),
  onSubmit: async ({ values }) => reportAdoption('Adopted', await unwrap(vmc.POST('/v1/orphans/{orphan}/adopt', { params: { path: { orphan: orphan.id } }, body: values }))),
});

const deleteOrphan = ({ id, name, node, disk_bytes }: Orphan) => openConfirm({
  title: `Delete orphan ${name ?? id}`, submitLabel: 'Delete orphan', loses: [`All of its data on ${node} (${formatBytes(disk_bytes)})`], typeToConfirm: name ?? 'delete',
  cli: cli('orphan', 'delete', id), onSubmit: () => vmc.DELETE('/v1/orphans/{orphan}', { params: { path: { orphan: id } } }),
});

function Orphans() {
  const projects = useQuery(whoamiQuery).data?.projects ?? [];
  const query = useQuery({ queryKey: ['orphans'], queryFn: () => listAll((query) => vmc.GET('/v1/orphans', { params: { query } })) });
  const permission = 'vmc.node.update';
  return <Table label="orphans" query={query} rowKey={(orphan) => orphan.id}
    empty={{ icon: HardDrive, title: 'No orphans', description: 'VMs and volumes that are on a node but in no project appear here, such as after a restore of the cluster.' }}
    columns={[
      { header: 'Name', value: (orphan) => orphan.name ?? orphan.id },
      { header: 'Kind', filter: true, value: (orphan) => KIND_NAMES[orphan.kind] },
      { header: 'Former project', secondary: true, value: (orphan) => orphan.project },
      { header: 'Node', secondary: true, value: (orphan) => orphan.node },
      { header: 'Size', align: 'right', cell: (orphan) => formatBytes(orphan.disk_bytes) },
    ]}
    rowActions={(orphan) => [{ label: 'Adopt', permission, run: () => adoptOrphan(orphan, projects) }, { label: 'Delete', permission, danger: true, run: () => deleteOrphan(orphan) }]} />;
}
