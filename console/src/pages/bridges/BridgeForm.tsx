import { vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  Checkbox,
  FieldRow,
  FormDialog,
  NameField,
  Notice,
  NumberField,
  RadioGroup,
  TextField,
  useForm,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { ProjectsField, boolFlag, pairs, words, type Closable } from '../shared';

const ATTACHMENTS = [
  { value: 'bridge', label: 'An existing bridge' },
  { value: 'uplink', label: 'A new bridge' },
];
const ADDRESSING = [
  { value: 'dhcp', label: 'The LAN’s DHCP server' },
  { value: 'range', label: 'A range that Hearth assigns' },
];

const LISTS = [
  ['static_ranges', 'static-range'],
  ['ipv6_prefixes', 'ipv6-prefix'],
  ['trunk_vlans', 'trunk-vlan'],
  ['trusted_projects', 'trust-project'],
] as const;

const list = (text: string) => (words(text).length > 0 ? words(text) : undefined);

/** Creates a bridged network, or edits `existing`. */
export function BridgeForm({ existing, onClose }: { existing?: Vmc['BridgedNetwork'] } & Closable) {
  const old = existing?.config ?? {};
  const granted = existing?.grants ?? {};
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    kind: old.uplink ? 'uplink' : 'bridge',
    device: old.uplink ?? old.bridge ?? '',
    exceptions: pairs(Object.entries(old.node_interfaces ?? {})).join(', '),
    vlan: old.vlan ?? undefined,
    addressing: old.addresses ? 'range' : 'dhcp',
    subnet: old.addresses?.subnet ?? '',
    range: old.addresses?.range ?? '',
    gateway: old.addresses?.gateway ?? '',
    dns: old.addresses?.dns_servers?.join(', ') ?? '',
    all: old.all_projects ?? false,
    projects: old.projects ?? [],
    customMacs: old.custom_macs ?? false,
    staticRanges: granted.static_ranges?.join(', ') ?? '',
    prefixes: granted.ipv6_prefixes?.join(', ') ?? '',
    trunkVlans: granted.trunk_vlans?.join(', ') ?? '',
    trusted: granted.trusted_projects?.join(', ') ?? '',
  });
  const { name, kind, device, vlan, subnet, range, gateway, all, customMacs } = values;
  const [exceptions, projects] = [words(values.exceptions), all ? [] : values.projects];
  const addresses =
    values.addressing === 'range'
      ? { subnet, range, gateway: gateway || undefined, dns_servers: words(values.dns) }
      : undefined;
  const config = {
    [kind]: device,
    node_interfaces: Object.fromEntries(exceptions.map((pair) => pair.split('=') as [string, string])),
    vlan,
    addresses,
    all_projects: all,
    projects,
    custom_macs: customMacs,
  };
  const grants = {
    static_ranges: list(values.staticRanges),
    ipv6_prefixes: list(values.prefixes),
    trunk_vlans: list(values.trunkVlans)?.map(Number),
    trusted_projects: list(values.trusted),
  };
  const options = [
    flag(kind, device),
    flag('node-interface', [
      exceptions,
      Object.keys(old.node_interfaces ?? {}).flatMap((node) => (node in config.node_interfaces ? [] : `${node}=`)),
    ]),
    vlan ? flag('vlan', vlan) : flag('untagged', !!old.vlan),
    addresses
      ? [flag('subnet', subnet), flag('range', range), flag('gateway', gateway), flag('dns', addresses.dns_servers)]
      : flag('lan-dhcp', !!old.addresses),
    flag('all-projects', all),
    flag('allow-project', projects),
    LISTS.map(([key, option]) =>
      grants[key] ? flag(option, grants[key].map(String)) : flag('clear', granted[key] && key.replace('_', '-')),
    ),
    customMacs !== (old.custom_macs ?? false) && boolFlag('custom-macs', customMacs),
  ];
  return (
    <FormDialog
      title={existing ? `Edit bridged network ${name}` : 'Create bridged network'}
      submitLabel={existing ? 'Save' : 'Create network'}
      onClose={onClose}
      disabled={!all && projects.length === 0}
      cli={cli('bridge', existing ? 'update' : 'create', name, options)}
      terraform={terraform('hearth_bridged_network', name, {
        name,
        ...config,
        ...grants,
        all_projects: all || undefined,
        custom_macs: customMacs || undefined,
      })}
      onSubmit={() =>
        existing
          ? vmc.PUT('/v1/bridged-networks/{network}', {
              params: { path: { network: name } },
              headers: ifMatch(existing), body: { ...config, grants },
            })
          : vmc.POST('/v1/bridged-networks', { body: { name, config: { ...config, grants } } })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      <RadioGroup label="Attach VMs to" options={ATTACHMENTS} {...bind('kind')} />
      {kind === 'uplink' && (
        <Notice tone="warning" title="Every node moves this interface’s addresses and routes to the new bridge." />
      )}
      <FieldRow>
        <TextField
          label={kind === 'bridge' ? 'Bridge' : 'Uplink interface'}
          required
          placeholder={kind === 'bridge' ? 'vmbr0' : 'eth1'}
          {...bind('device')}
        />
        <NumberField label="VLAN ID" min={1} max={4094} placeholder="Untagged" {...bind('vlan')} />
      </FieldRow>
      <RadioGroup label="Addresses come from" options={ADDRESSING} {...bind('addressing')} />
      {addresses && (
        <>
          <FieldRow>
            <TextField label="Subnet" required placeholder="192.0.2.0/24" {...bind('subnet')} />
            <TextField label="Range" required placeholder="192.0.2.100-192.0.2.199" {...bind('range')} />
          </FieldRow>
          <FieldRow>
            <TextField label="Gateway" {...bind('gateway')} />
            <TextField label="DNS servers" {...bind('dns')} />
          </FieldRow>
        </>
      )}
      <ProjectsField all={bind('all')} projects={bind('projects')} />
      <Advanced>
        <TextField
          label="Nodes with another interface name"
          placeholder="node02=br1"
          pattern="[\s,]*([^=\s,]+=[^=\s,]+([\s,]+|$))*"
          title="NODE=INTERFACE, separated by commas"
          {...bind('exceptions')}
        />
        <Checkbox
          label="Let projects choose MAC addresses"
          hint="They can then impersonate hosts of the LAN."
          {...bind('customMacs')}
        />
        <TextField label="Static addresses" placeholder="192.0.2.20-192.0.2.29" {...bind('staticRanges')} />
        <TextField label="IPv6 prefixes" placeholder="2001:db8:1::/64" {...bind('prefixes')} />
        <TextField label="Trunk VLANs" placeholder="10, 20" pattern="[\d\s,]*" {...bind('trunkVlans')} />
        <TextField
          label="Trusted projects"
          hint="They may have unfiltered and trunk NICs, and can then impersonate hosts of the LAN."
          {...bind('trusted')}
        />
      </Advanced>
    </FormDialog>
  );
}
