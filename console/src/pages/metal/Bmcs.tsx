const permission = 'vmc.node.update';
const paramsOf = (machine: string) => ({ path: { machine } });
const POWER = [['on', 'Power on', ['on']], ['shutdown', 'Shut down', ['off', '--graceful']], ['off', 'Power off', ['off']], ['cycle', 'Power cycle', ['cycle']]] as const;

/** The fingerprint and the CA replace each other, so an emptied field is not sent. */
const filledIn = <T extends object>(fields: T) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value)) as T;

const editBmc = (existing?: Kindling['Bmc']) => openSettings<Kindling['BmcCreate']>({
  title: existing ? `Edit the BMC of ${existing.machine}` : 'Add BMC', description: 'Hearth logs in over Redfish before it saves anything.', submitLabel: existing ? 'Save' : 'Add BMC', isEdit: !!existing, initial: existing,
  settings: {
    machine: !existing && { label: 'Machine’s MAC address', required: true, narrow: true, flag: false },
    address: { label: 'BMC address', required: true, narrow: !existing },
    username: { label: 'Username', required: true, narrow: true },
    password: { label: 'Password', kind: 'secret', required: !existing, narrow: true, flag: () => '--password-stdin' },
    fingerprint: { label: 'Certificate fingerprint', hint: 'Without it or a CA, no password is sent, and the error shows the fingerprint.', clear: [] },
    ca_pem: { ...caSetting('ca-file'), hint: 'In PEM format, instead of the fingerprint.', clear: [] },
    system: { label: 'Redfish system', placeholder: 'The only one', required: 'once-set', narrow: true, advanced: true },
    auth: { label: 'Authentication', options: ['auto', 'session', 'basic'], required: 'once-set', advanced: true },
  },
  cli: ({ values, changeFlags }) => cli('metal', 'bmc', existing ? ['update', existing.machine] : ['add', values.machine], changeFlags),
  onSubmit: ({ values, changes }) => existing ? kindling.PATCH('/v1/bmcs/{machine}', { params: paramsOf(existing.machine), headers: ifMatch(existing), body: filledIn(changes) }) : kindling.POST('/v1/bmcs', { body: values }),
});

const setNextBoot = (machine: string) => openSettings<Kindling['MachineBootRequest']>({
  title: `Next boot of ${machine}`, description: 'It applies once. The machine is not restarted.', submitLabel: 'Save',
  settings: { device: { label: 'Boot from', required: true, options: [{ value: 'pxe', label: 'The network' }, { value: 'disk', label: 'Its disk' }, { value: 'none', label: 'Its own boot order' }] } },
  cli: ({ values }) => cli('metal', 'boot', machine, values.device),
  onSubmit: ({ values }) => kindling.POST('/v1/bmcs/{machine}/boot', { params: paramsOf(machine), body: values }),
});

function bmcActions({ machine }: Kindling['Bmc']): Actions {
  const params = paramsOf(machine);
  const remove = () => openConfirm({ title: `Delete the BMC of ${machine}`, submitLabel: 'Delete BMC', loses: ['Its stored address and password'], cli: cli('metal', 'bmc', 'delete', machine), onSubmit: () => kindling.DELETE('/v1/bmcs/{machine}', { params }) });
  return [
    ...POWER.map(([action, label, verb]) => ({ label, permission, run: () => openPrompt({
      title: `${label}: ${machine}`, description: action !== 'on' && 'Its VMs are not migrated. Drain the node first.', submitLabel: label, danger: action !== 'on',
      cli: cli('metal', 'power', verb, machine), onSubmit: () => kindling.POST('/v1/bmcs/{machine}/power', { params, body: { action } }),
    }) })),
    { label: 'Set next boot', permission, run: () => setNextBoot(machine) },
    { label: 'Edit', permission, separated: true, run: () => editCurrent(kindling.GET('/v1/bmcs/{machine}', { params }), editBmc) },
    { label: 'Delete', permission, danger: true, run: remove },
  ];
}

function PowerState({ machine }: { machine: string }) {
  // Each read is a login at the BMC.
  const { data, error } = useQuery({ queryKey: ['power', machine], queryFn: () => unwrap(kindling.GET('/v1/bmcs/{machine}/power', { params: paramsOf(machine) })), refetchInterval: 30_000 });
  if (error) return <ErrorText error={error} />;
  return <><Badge dot busy={!data} tone={data?.state === 'on' ? 'success' : 'neutral'}>{data?.state.replace('_', ' ') ?? 'checking'}</Badge> {data?.boot_override && <small>next boot: {data.boot_override.target}</small>}</>;
}

export function Bmcs() {
  const query = useQuery({ queryKey: ['bmcs'], queryFn: () => listAllOf((query) => kindling.GET('/v1/bmcs', { params: { query } }), (body) => body.bmcs) });
  return <Table label="BMCs" query={query} rowKey={(bmc) => bmc.machine} empty={{ icon: Power, title: 'No BMCs', description: 'Add a machine’s BMC to switch it on and off.' }}
    toolbar={<Button variant="primary" icon={Plus} permission={permission} onClick={() => editBmc()}>Add BMC</Button>}
    columns={[{ header: 'Machine', value: (bmc) => bmc.machine }, { header: 'Power', cell: (bmc) => <PowerState machine={bmc.machine} /> }, { header: 'BMC', secondary: true, value: (bmc) => bmc.address }, { header: 'Model', secondary: true, value: (bmc) => bmc.model }]}
    rowActions={bmcActions} />;
}
