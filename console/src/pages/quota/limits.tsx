// The limits that Aegis keeps: the default quota, and a project's limits on other kinds than VMs, volumes and addresses.

type Quotas = Aegis['ResourceQuotas'];
type Limits = Record<string, number | null | undefined>;

const OPTIONS: Record<string, string> = { vcpus: 'cpus', memory_bytes: 'memory', disk_bytes: 'disk' };
const optionOf = (kind: string) => OPTIONS[kind] ?? kind.replace('_bytes', '_size').replaceAll('_', '-');
const formatLimit = ({ kind, limit }: Aegis['ResourceQuota']) => limit == null ? 'No limit' : kind.endsWith('_bytes') ? formatBytes(limit) : limit.toLocaleString('en');

/** An emptied field returns a project to the default quota, and lifts a limit of the default quota. */
export function editLimits(current: Quotas, project?: string, except: string[] = []) {
  const resources = current.resources.filter(({ kind }) => !except.includes(kind));
  const setting = (one: Aegis['ResourceQuota']): Setting<number> => ({
    label: capitalize(one.description), kind: one.kind.endsWith('_bytes') ? 'size' : 'number', flag: optionOf(one.kind), clear: flag(optionOf(one.kind), project ? 'default' : 'none'),
    placeholder: !project || one.limit == null ? 'No limit' : one.is_default ? `Default: ${formatLimit(one)}` : 'Default',
  });
  openSettings<Limits>({
    title: project ? `Other limits of ${project}` : 'Default quota', description: 'A lower limit does not affect what already exists.', submitLabel: 'Save', wide: true, isEdit: true,
    settings: Object.fromEntries(resources.map((one) => [one.kind, setting(one)])),
    initial: Object.fromEntries(resources.map(({ kind, limit, is_default }) => [kind, project && is_default ? undefined : limit])),
    cli: ({ changeFlags }) => cli('quota', !project && 'default', 'set', changeFlags, flag('project', project)),
    onSubmit({ changes }) {
      const limits = Object.fromEntries(Object.entries(changes).filter((entry): entry is [string, number] => entry[1] != null));
      const emptied = Object.keys(changes).filter((kind) => !(kind in limits));
      return project ? aegis.PATCH('/v1/projects/{project}/quotas', { params: inPath(project), headers: ifMatch(current), body: { limits, reset: emptied } })
        : aegis.PATCH('/v1/default-quotas', { headers: ifMatch(current), body: { limits, unlimited: emptied } });
    },
  });
}

export function DefaultQuota() {
  const read = () => aegis.GET('/v1/default-quotas');
  const query = useQuery({ queryKey: ['default-quotas'], queryFn: async () => (await unwrap(read())).resources });
  return <Table label="limits" query={query} rowKey={(one) => one.kind} empty={{ title: 'No limits' }}
    toolbar={<Button permission="vmc.quota.set" onClick={() => editCurrent(read(), editLimits)}>Edit default quota</Button>}
    columns={[{ header: 'Resource', value: (one) => capitalize(one.description) }, { header: 'Limit of each project', cell: formatLimit }]} />;
}
