import { Network, Pencil, Plus, Trash2 } from 'lucide-react';
import { useState } from 'react';
import { vmc, type Vmc } from '../../api/client';
import { ifMatch } from '../../api/versions';
import {
  Badge,
  Button,
  CheckboxGroup,
  ConfirmDialog,
  FieldRow,
  FormDialog,
  Link,
  NumberField,
  openDialog,
  Section,
  Table,
  useForm,
  type FormState,
} from '../../kit';
import { flag, terraform } from '../../lib/command';
import { editCurrent, openForm, useSettings, words, type Settings } from '../shared';
import type { VmDialogProps } from './dialogs';
import { NetworkField } from './NetworkField';
import { useSecurityGroups } from './queries';
import { NIC_MODELS } from './settings';
import { about, command, track, type Vm } from './vm';
import { GROUP_REQUIRED } from './vmForm';

type Nic = Vmc['Nic'];

const MBIT = 1_000_000;

const aboutNic = (vm: Vm, { index }: Nic) => ({ params: { path: { ...about(vm).params.path, index } } });

function limits({ ingress_bits_per_second: ingress, egress_bits_per_second: egress, mtu, trunk_vlans, ...card }: Nic) {
  return [
    card.model !== 'virtio' && card.model,
    card.pci_address && `PCI ${card.pci_address}`,
    card.boot_index && `boot index ${card.boot_index}`,
    ingress && `${ingress / MBIT} Mbit/s in`,
    egress && `${egress / MBIT} Mbit/s out`,
    mtu && `MTU ${mtu}`,
    trunk_vlans?.length && `VLANs ${trunk_vlans.join(' ')}`,
  ]
    .filter(Boolean)
    .join(', ');
}

export function Nics({ vm }: { vm: Vm }) {
  const groupLink = (group: string) => (
    <Link key={group} to={`/projects/${vm.project}/security-groups/${group}`}>
      {group}
    </Link>
  );
  return (
    <Section
      title="Network interfaces"
      description="NIC 0 has the default route."
      actions={
        <Button
          icon={Plus}
          permission="vmc.vm.update"
          onClick={() => openDialog((close) => <AddNic vm={vm} onClose={close} />)}
        >
          Add NIC
        </Button>
      }
    >
      <Table
        label="NICs"
        rows={vm.nics ?? []}
        searchable={false}
        rowKey={({ index }) => `NIC ${index}`}
        columns={[
          { header: 'NIC', cell: ({ index }) => index },
          { header: 'Network', cell: ({ network }) => network ?? 'Shared network' },
          {
            header: 'Addresses',
            cell: (nic) =>
              [
                nic.address ?? (nic.index === 0 ? vm.address : null),
                nic.ipv6_address,
                ...(vm.floating_ips ?? [])
                  .filter((ip) => (ip.nic ?? 0) === nic.index)
                  .map((ip) => `${ip.address} (floating)`),
                ...(nic.allowed_addresses ?? []).map(({ address }) => `${address} (allowed)`),
              ].map(
                (address) =>
                  address && (
                    <div key={address} className="mono">
                      {address}
                    </div>
                  ),
              ),
          },
          { header: 'MAC', secondary: true, cell: ({ mac }) => <span className="mono">{mac}</span> },
          {
            header: 'Security groups',
            secondary: true,
            cell: (nic) =>
              nic.unfiltered ? (
                <Badge tone="warning">unfiltered</Badge>
              ) : (
                <span className="row">{groupsOf(nic).map(groupLink)}</span>
              ),
          },
          { header: 'Options', secondary: true, cell: limits },
        ]}
        rowActions={(nic) => [
          {
            label: 'Edit',
            icon: Pencil,
            permission: 'vmc.vm.update',
            run: () =>
              editCurrent(vmc.GET('/v1/projects/{project}/vms/{vm}/nics/{index}', aboutNic(vm, nic)), (current) =>
                openForm(EditNic, { vm, nic: current }),
              ),
          },
          {
            label: 'Remove',
            icon: Trash2,
            danger: true,
            permission: 'vmc.vm.update',
            disabled: nic.index === 0 && 'The primary NIC cannot be removed',
            run: () => confirmRemoval(vm, nic),
          },
        ]}
        empty={{ icon: Network, title: 'No NICs' }}
      />
    </Section>
  );
}

const groupsOf = (nic?: Nic) => (nic?.security_groups?.length ? nic.security_groups : ['default']);

const optionsOf = (nic?: Nic) => ({
  groups: groupsOf(nic),
  mtu: nic?.mtu ?? undefined,
  ingress: nic?.ingress_bits_per_second ? nic.ingress_bits_per_second / MBIT : undefined,
  egress: nic?.egress_bits_per_second ? nic.egress_bits_per_second / MBIT : undefined,
});

type Options = ReturnType<typeof optionsOf>;

/** The options that differ from `old`; 0 removes a limit. */
function changes(next: Options, old: Options) {
  const changed = (key: 'mtu' | 'ingress' | 'egress', unit: number) =>
    next[key] === old[key] ? undefined : Math.round((next[key] ?? 0) * unit);
  const { groups } = next;
  const body = {
    security_groups: groups.join() === old.groups.join() ? undefined : groups,
    mtu: changed('mtu', 1),
    ingress_bits_per_second: changed('ingress', MBIT),
    egress_bits_per_second: changed('egress', MBIT),
  };
  const rate = (bits?: number) => (bits === 0 ? 'none' : bits && `${bits / MBIT}Mbit`);
  const flags = [
    flag('security-group', body.security_groups),
    flag('mtu', body.mtu),
    flag('ingress-limit', rate(body.ingress_bits_per_second)),
    flag('egress-limit', rate(body.egress_bits_per_second)),
  ];
  return { body, flags };
}

function OptionFields({ project, form: { bind } }: { project: string; form: FormState<Options> }) {
  return (
    <>
      <CheckboxGroup
        label="Security groups"
        required={GROUP_REQUIRED}
        options={useSecurityGroups(project)}
        {...bind('groups')}
      />
      <FieldRow>
        <NumberField label="Inbound" unit="Mbit/s" step="any" placeholder="No limit" {...bind('ingress')} />
        <NumberField label="Outbound" unit="Mbit/s" step="any" placeholder="No limit" {...bind('egress')} />
        <NumberField label="MTU" min={1280} max={9000} placeholder="The network's" {...bind('mtu')} />
      </FieldRow>
    </>
  );
}

const allowedText = (all: Vmc['AllowedAddress'][] = []) =>
  all.map(({ address, mac }) => (mac ? `${address}@${mac}` : address));
const TRUSTED = 'Only on a bridged network that trusts this project.';

type Filtering = Pick<Nic, 'allowed_addresses' | 'trunk_vlans' | 'unfiltered'>;

const FILTERING: Settings<Filtering> = {
  allowed_addresses: {
    label: 'Allowed addresses',
    advanced: true,
    hint: 'Virtual IPs and routed ranges that it may also use, each with an optional @MAC.',
    show: (all) => allowedText(all).join(', '),
    parse: (text) =>
      words(text)
        .map((word) => word.split('@'))
        .map(([address = '', mac]) => ({ address, mac })),
    flag: (all) => flag('allow-address', allowedText(all)),
    clear: '--clear-allowed-addresses',
  },
  trunk_vlans: {
    label: 'Trunk VLANs',
    advanced: true,
    pattern: '[0-9, ]*',
    hint: `Their tagged frames pass unfiltered. ${TRUSTED}`,
    parse: (text) => words(text).map(Number),
    flag: 'trunk-vlan',
    clear: '--clear-trunk-vlans',
  },
  unfiltered: {
    label: 'Unfiltered',
    kind: 'checkbox',
    advanced: true,
    hint: `No anti-spoofing and no security groups. ${TRUSTED}`,
  },
};

type Card = Pick<Nic, 'model' | 'pci_address' | 'boot_index'>;

const CARD: Settings<Card> = {
  model: { label: 'Model', options: NIC_MODELS, placeholder: 'The VM’s', required: 'once-set', advanced: true },
  pci_address: {
    label: 'PCI address',
    narrow: true,
    advanced: true,
    placeholder: 'Automatic',
    hint: 'Such as 00:12.0. Linux names the interface after it.',
  },
  boot_index: {
    label: 'Boot index',
    kind: 'number',
    advanced: true,
    placeholder: 'No network boot',
    clear: flag('boot-index', '0'),
  },
};

/** The provider has a resource only for secondary NICs. */
function nicBlock({ project, name }: Vm, nic: Vmc['NicCreate']) {
  if (!nic.index) return undefined;
  const set = Object.entries(nic).filter(([, value]) => value);
  return terraform('hearth_vm_nic', `${name}_${nic.index}`, { project, vm: name, ...Object.fromEntries(set) });
}

function AddNic({ vm, onClose }: VmDialogProps) {
  const [network, setNetwork] = useState('');
  const options = useForm(optionsOf);
  const { body, flags } = changes(options.values, optionsOf());
  const automatic = { placeholder: 'Automatic', narrow: true, advanced: true };
  const more = useSettings<Vmc['NicCreate']>({
    address: { label: 'IPv4 address', ...automatic },
    ipv6_address: { label: 'IPv6 address', ...automatic },
    mac: { label: 'MAC address', ...automatic },
    ...FILTERING,
    ...CARD,
  });
  const index = [1, 2, 3, 4, 5, 6, 7].find((free) => !vm.nics?.some((nic) => nic.index === free));
  const nic = { network: network || undefined, ...body, ...more.values };
  return (
    <FormDialog
      title={`Add a NIC to ${vm.name}`}
      description="A running guest gets it at once."
      submitLabel="Add NIC"
      {...(options.values.groups.length > 0 && {
        cli: command(vm, 'vm', 'nic', 'add', vm.name, flag('network', network), flags, more.flags),
        terraform: nicBlock(vm, { index, ...nic }),
      })}
      onSubmit={() =>
        track(
          vm,
          `Add a NIC to ${vm.name}`,
          vmc.POST('/v1/projects/{project}/vms/{vm}/nics', { ...about(vm), body: nic }),
        )
      }
      onClose={onClose}
    >
      <NetworkField project={vm.project} placeholder="Shared network" value={network} onChange={setNetwork} />
      <OptionFields project={vm.project} form={options} />
      {more.fields}
    </FormDialog>
  );
}

function EditNic({ vm, nic, onClose }: VmDialogProps & { nic: Nic }) {
  const options = useForm(optionsOf(nic));
  const { body, flags } = changes(options.values, optionsOf(nic));
  const more = useSettings<Filtering & Card>({ ...FILTERING, ...CARD }, nic);
  // In a request, 0 removes the boot index.
  const removals = more.changes.boot_index === null && { boot_index: 0 };
  const [network, setNetwork] = useState(nic.network ?? '');
  const isMoved = network !== (nic.network ?? '');
  const kept = { placeholder: isMoved ? 'Automatic' : 'Unchanged', narrow: true };
  const addresses = useSettings<Pick<Vmc['NicUpdate'], 'address' | 'mac' | 'ipv6_address'>>({
    address: { label: 'New IPv4 address', ...kept },
    mac: { label: 'New MAC address', ...kept, placeholder: 'Unchanged' },
    ipv6_address: { label: 'New IPv6 address', ...kept },
  });
  const move = { network: isMoved ? network : undefined, ...addresses.values };
  const after = {
    index: nic.index,
    network,
    ...addresses.values,
    ...changes(options.values, optionsOf()).body,
    ...more.values,
  };
  return (
    <FormDialog
      title={`Edit NIC ${nic.index} of ${vm.name}`}
      submitLabel="Save"
      disabled={!more.isChanged && Object.values({ ...body, ...move }).every((value) => value === undefined)}
      {...(options.values.groups.length > 0 && {
        cli: command(
          vm,
          'vm',
          'nic',
          'update',
          vm.name,
          nic.index,
          isMoved && `--network=${network}`,
          addresses.flags,
          flags,
          more.changeFlags,
        ),
        terraform: nicBlock(vm, after),
      })}
      onSubmit={() =>
        track(
          vm,
          `Update NIC ${nic.index}`,
          vmc.PATCH('/v1/projects/{project}/vms/{vm}/nics/{index}', {
            ...aboutNic(vm, nic),
            headers: ifMatch(nic),
            body: { ...body, ...move, ...more.changes, ...removals },
          }),
        )
      }
      onClose={onClose}
    >
      <NetworkField project={vm.project} placeholder="Shared network" value={network} onChange={setNetwork} />
      {addresses.fields}
      <OptionFields project={vm.project} form={options} />
      {more.fields}
    </FormDialog>
  );
}

function confirmRemoval(vm: Vm, nic: Nic) {
  openDialog((close) => (
    <ConfirmDialog
      title={`Remove NIC ${nic.index} from ${vm.name}?`}
      loses={[`Its connections in ${nic.network ?? 'the shared network'}`, nic.address && `The address ${nic.address}`]}
      submitLabel="Remove NIC"
      cli={command(vm, 'vm', 'nic', 'remove', vm.name, nic.index)}
      onSubmit={() =>
        track(
          vm,
          `Remove NIC ${nic.index}`,
          vmc.DELETE('/v1/projects/{project}/vms/{vm}/nics/{index}', aboutNic(vm, nic)),
        )
      }
      onClose={close}
    />
  ));
}
