import { useQuery } from '@tanstack/react-query';
import { Network, Pencil, Plus, Trash2 } from 'lucide-react';
import { vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  Button,
  CheckboxGroup,
  ConfirmDialog,
  FieldRow,
  FormDialog,
  Link,
  NumberField,
  openDialog,
  Section,
  SelectField,
  Table,
  TextField,
  useForm,
  type FormState,
} from '../../kit';
import { flag } from '../../lib/command';
import type { VmDialogProps } from './dialogs';
import { names, networksQuery, useSecurityGroups } from './queries';
import { about, command, track, type Vm } from './vm';
import { GROUP_REQUIRED } from './vmForm';

type Nic = Vmc['Nic'];

const MBIT = 1_000_000;

const aboutNic = (vm: Vm, { index }: Nic) => ({ params: { path: { ...about(vm).params.path, index } } });

function limits({ ingress_bits_per_second: ingress, egress_bits_per_second: egress, mtu }: Nic) {
  return [ingress && `${ingress / MBIT} Mbit/s in`, egress && `${egress / MBIT} Mbit/s out`, mtu && `MTU ${mtu}`]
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
          onClick={() => openDialog((close) => <AddDialog vm={vm} onClose={close} />)}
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
              [nic.address, nic.ipv6_address].map(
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
            cell: (nic) => <span className="row">{groupsOf(nic).map(groupLink)}</span>,
          },
          { header: 'Limits', secondary: true, cell: limits },
        ]}
        rowActions={(nic) => [
          {
            label: 'Edit',
            icon: Pencil,
            permission: 'vmc.vm.update',
            run: () => openDialog((close) => <EditDialog vm={vm} nic={nic} onClose={close} />),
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

function AddDialog({ vm, onClose }: VmDialogProps) {
  const isFree = (network: string) => !vm.nics?.some((nic) => (nic.network ?? '') === network);
  const networks = names(useQuery(networksQuery(vm.project)).data).filter(isFree);
  const { values, bind } = useForm({ network: '', address: '', mac: '' });
  const options = useForm(optionsOf);
  const { body, flags } = changes(options.values, optionsOf());
  const identity = {
    network: values.network || undefined,
    address: values.address || undefined,
    mac: values.mac || undefined,
  };
  return (
    <FormDialog
      title={`Add a NIC to ${vm.name}`}
      description="A running guest gets it at once. A VM can have one NIC in each network."
      submitLabel="Add NIC"
      cli={command(
        vm,
        'vm',
        'nic',
        'add',
        vm.name,
        Object.entries(identity).map(([name, value]) => flag(name, value)),
        flags,
      )}
      onSubmit={() =>
        track(
          vm,
          `Add a NIC to ${vm.name}`,
          vmc.POST('/v1/projects/{project}/vms/{vm}/nics', { ...about(vm), body: { ...identity, ...body } }),
        )
      }
      onClose={onClose}
    >
      <SelectField
        label="Network"
        required={!isFree('')}
        placeholder={isFree('') ? 'Shared network' : 'Choose a network'}
        options={networks}
        {...bind('network')}
      />
      <OptionFields project={vm.project} form={options} />
      <Advanced>
        <FieldRow>
          <TextField label="IPv4 address" placeholder="Automatic" {...bind('address')} />
          <TextField label="MAC address" placeholder="Automatic" {...bind('mac')} />
        </FieldRow>
      </Advanced>
    </FormDialog>
  );
}

function EditDialog({ vm, nic, onClose }: VmDialogProps & { nic: Nic }) {
  const options = useForm(optionsOf(nic));
  const { body, flags } = changes(options.values, optionsOf(nic));
  return (
    <FormDialog
      title={`Edit NIC ${nic.index} of ${vm.name}`}
      submitLabel="Save"
      disabled={Object.values(body).every((value) => value === undefined)}
      cli={command(vm, 'vm', 'nic', 'update', vm.name, nic.index, flags)}
      onSubmit={() =>
        track(
          vm,
          `Update NIC ${nic.index}`,
          vmc.PATCH('/v1/projects/{project}/vms/{vm}/nics/{index}', { ...aboutNic(vm, nic), body }),
        )
      }
      onClose={onClose}
    >
      <OptionFields project={vm.project} form={options} />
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
