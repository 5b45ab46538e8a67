import { dns, unwrap, type Dns } from '../../api/client';
import { Checkbox, FormDialog, RadioGroup, TextField, useCan, useForm, useGo } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { boolFlag, listFlag, projectPath, words, type Closable } from '../shared';
import { apexOf, idOf, zoneParams, type Zone } from './zone';

const VISIBILITIES: Record<Dns['Visibility'], string> = {
  public: 'The project’s VMs and authoritative queries get answers.',
  private: 'Only the project’s VMs get answers.',
  shared: 'Also the VMs of all other projects get answers. For cluster administrators.',
};

function VisibilityField(field: { value: Dns['Visibility']; onChange: (value: Dns['Visibility']) => void }) {
  const options = [
    { value: 'public', label: 'Public' },
    { value: 'private', label: 'Private' },
    { value: 'shared', label: 'Shared' },
  ] as const;
  return <RadioGroup label="Visibility" options={options} hint={VISIBILITIES[field.value]} {...field} />;
}

function PrimariesFields({
  primaries,
  tsig,
}: Record<'primaries' | 'tsig', { value: string; onChange: (value: string) => void }>) {
  return (
    <>
      <TextField label="Primary servers" required placeholder="192.0.2.1, 192.0.2.2:5353" {...primaries} />
      <TextField label="TSIG key" hint="The name of a key that the primaries also have." {...tsig} />
    </>
  );
}

export function CreateZone({ project, onClose }: { project: string } & Closable) {
  const go = useGo();
  const { values, bind } = useForm({
    name: '',
    type: 'primary',
    visibility: 'public' as Dns['Visibility'],
    nameservers: '',
    primaries: '',
    key: '',
  });
  const { visibility, key } = values;
  const [name, nameservers, primaries] = [values.name.trim(), words(values.nameservers), words(values.primaries)];
  const isPrimary = values.type === 'primary';
  const body = isPrimary
    ? { name, project, nameservers, options: { visibility } }
    : { name, primaries, key: key || undefined };
  const options = isPrimary
    ? [flag('visibility', visibility), flag('nameservers', nameservers.join()), flag('project', project)]
    : [flag('primaries', primaries.join()), flag('key', key)];
  return (
    <FormDialog
      title="Create zone"
      submitLabel="Create zone"
      onClose={onClose}
      cli={cli('dns', 'zone', 'create', name, options)}
      terraform={isPrimary ? terraform('hearth_dns_zone', name, { project, name, visibility, nameservers }) : undefined}
      onSubmit={async () => go(projectPath(project, 'dns', idOf(await unwrap(dns.POST('/v1/zones', { body })))))}
    >
      <TextField label="Domain" required placeholder="example.com" {...bind('name')} />
      {useCan('root')('dns.zone.create') && (
        <RadioGroup
          label="Type"
          options={[
            { value: 'primary', label: 'Primary' },
            { value: 'secondary', label: 'Secondary' },
          ]}
          hint={
            isPrimary ? 'You edit its records here.' : 'A read-only copy from other servers. It belongs to the cluster.'
          }
          {...bind('type')}
        />
      )}
      {isPrimary ? (
        <>
          <VisibilityField {...bind('visibility')} />
          <TextField
            label="Name servers"
            placeholder="The cluster’s name server"
            hint="Host names for the NS records, separated by commas."
            {...bind('nameservers')}
          />
        </>
      ) : (
        <PrimariesFields primaries={bind('primaries')} tsig={bind('key')} />
      )}
    </FormDialog>
  );
}

export function EditPrimary({ zone, onClose }: { zone: Zone } & Closable) {
  const old = zone.primary;
  const { values, bind } = useForm({
    visibility: old?.visibility ?? 'public',
    approved: old?.approved ?? false,
    networks: old?.allow_transfer.join(', ') ?? '',
    keys: old?.transfer_keys.join(', ') ?? '',
    notify: old?.notify.join(', ') ?? '',
  });
  // These two need more permissions than the rest, so they are sent only if they change.
  const visibility = values.visibility === old?.visibility ? undefined : values.visibility;
  const approved = values.approved === old?.approved ? undefined : values.approved;
  const body = {
    visibility,
    approved,
    allow_transfer: words(values.networks),
    transfer_keys: words(values.keys),
    notify: words(values.notify),
  };
  const options = [
    flag('visibility', visibility),
    approved !== undefined && boolFlag('approved', approved),
    listFlag('allow-transfer', body.allow_transfer),
    listFlag('transfer-keys', body.transfer_keys),
    listFlag('notify', body.notify),
  ];
  return (
    <FormDialog
      title={`Settings of ${apexOf(zone)}`}
      submitLabel="Save"
      onClose={onClose}
      cli={cli('dns', 'zone', 'update', idOf(zone), options)}
      onSubmit={() => dns.PATCH('/v1/zones/{zone}', { params: zoneParams(zone), body })}
    >
      <VisibilityField {...bind('visibility')} />
      <Checkbox
        label="Approved"
        hint="Nodes that resolve through FlashDNS also see it. For cluster administrators."
        {...bind('approved')}
      />
      <TextField
        label="Allow transfers from"
        placeholder="192.0.2.0/24"
        hint="Networks that may transfer the zone without a key."
        {...bind('networks')}
      />
      <TextField label="Transfer keys" hint="Names of TSIG keys that may transfer the zone." {...bind('keys')} />
      <TextField
        label="Notify"
        placeholder="192.0.2.53"
        hint="Secondaries to notify after each change."
        {...bind('notify')}
      />
    </FormDialog>
  );
}

export function EditSecondary({ zone, onClose }: { zone: Zone } & Closable) {
  const { values, bind } = useForm({ primaries: zone.copy?.primaries.join(', ') ?? '', key: zone.copy?.key ?? '' });
  const body = { primaries: words(values.primaries), key: values.key };
  return (
    <FormDialog
      title={`Settings of ${apexOf(zone)}`}
      submitLabel="Save"
      onClose={onClose}
      cli={cli('dns', 'zone', 'update', idOf(zone), listFlag('primaries', body.primaries), `--key=${body.key}`)}
      onSubmit={() => dns.PATCH('/v1/zones/{zone}', { params: zoneParams(zone), body })}
    >
      <PrimariesFields primaries={bind('primaries')} tsig={bind('key')} />
    </FormDialog>
  );
}
