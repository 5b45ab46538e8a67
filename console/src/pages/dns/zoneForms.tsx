import { dns, unwrap, type Dns } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { Checkbox, FormDialog, RadioGroup, TextField, useCan, useForm, useGo } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { openSettings, projectPath, useSettings, words, type Closable, type Settings } from '../shared';
import { idOf, titleOf, zoneParams, type Zone } from './zone';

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

const KEY_HINT = 'The name of a key that the primaries also have.';
const advanced = true;

const CATALOGS: Settings<Pick<Dns['ZoneUpdate'], 'producer' | 'member_of'>> = {
  producer: {
    label: 'Catalog of',
    options: [
      { value: 'project', label: 'All zones of the project' },
      { value: 'assigned', label: 'The zones assigned to it' },
    ],
    placeholder: 'Not a catalog zone',
    required: 'once-set',
    flag: (scope) => `--producer=${scope}`,
    advanced,
  },
  member_of: { label: 'Assigned to catalog', placeholder: 'None', narrow: true, advanced },
};

const MATCH_LIST_HINT = 'Networks in order. The first match decides, and a leading ! denies.';

const VIEW: Settings<Pick<Dns['ZoneUpdate'], 'view' | 'match_clients' | 'view_priority'>> = {
  view: { label: 'View', placeholder: 'None', hint: 'Makes this a version of the zone for some clients.', advanced },
  match_clients: { label: 'Clients of the view', kind: 'list', required: 'once-set', hint: MATCH_LIST_HINT, advanced },
  view_priority: {
    label: 'Priority of the view',
    kind: 'number',
    required: 'once-set',
    placeholder: '100',
    hint: 'The lowest is tried first.',
    advanced,
  },
};

const ACCESS: Settings<Dns['ZoneUpdate']> = {
  allow_query: { label: 'Allow queries from', kind: 'list', placeholder: 'Any network', hint: MATCH_LIST_HINT },
  allow_transfer: {
    label: 'Allow transfers from',
    kind: 'list',
    placeholder: '192.0.2.0/24',
    hint: 'Networks that may transfer the zone without a key.',
  },
  transfer_keys: { label: 'Transfer keys', kind: 'list', hint: 'Names of TSIG keys that may transfer the zone.' },
  notify: {
    label: 'Notify',
    kind: 'list',
    placeholder: '192.0.2.53',
    hint: 'Secondaries to notify after each change.',
  },
  notify_key: { label: 'NOTIFY key', hint: 'The TSIG key that signs NOTIFY messages.', advanced },
  notify_nameservers: { label: 'Also notify the servers in its NS records', kind: 'checkbox', advanced },
};

export function CreateZone({ project, onClose }: { project: string } & Closable) {
  const go = useGo();
  const { values, bind } = useForm({
    name: '',
    type: 'primary',
    visibility: 'public' as Dns['Visibility'],
    nameservers: '',
    primaries: '',
    key: '',
    catalog: false,
  });
  const { visibility, key } = values;
  const [name, nameservers, primaries] = [values.name.trim(), words(values.nameservers), words(values.primaries)];
  const isPrimary = values.type === 'primary';
  const extras = useSettings({ ...VIEW, ...CATALOGS });
  const body = isPrimary
    ? { name, project, nameservers, options: { visibility, ...extras.values } }
    : { name, primaries, key: key || undefined, catalog: values.catalog };
  const options = isPrimary
    ? [flag('visibility', visibility), flag('nameservers', nameservers.join()), extras.flags, flag('project', project)]
    : [flag('primaries', primaries.join()), flag('key', key), flag('catalog', values.catalog)];
  return (
    <FormDialog
      title="Create zone"
      submitLabel="Create zone"
      onClose={onClose}
      cli={cli('dns', 'zone', 'create', name, options)}
      terraform={
        isPrimary
          ? terraform('hearth_dns_zone', name, { project, name, visibility, nameservers, ...extras.values })
          : undefined
      }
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
          {extras.fields}
        </>
      ) : (
        <>
          <TextField label="Primary servers" required placeholder="192.0.2.1, 192.0.2.2:5353" {...bind('primaries')} />
          <TextField label="TSIG key" hint={KEY_HINT} {...bind('key')} />
          <Checkbox label="Catalog zone" hint="Also transfer the zones that it lists." {...bind('catalog')} />
        </>
      )}
    </FormDialog>
  );
}

export const editZone = (zone: Zone) =>
  openSettings<Dns['ZoneUpdate']>({
    title: `Settings of ${titleOf(zone)}`,
    submitLabel: 'Save',
    isEdit: true,
    settings: zone.primary
      ? {
          visibility: {
            label: 'Visibility',
            options: Object.keys(VISIBILITIES),
            required: true,
            hint: 'Private: only the project’s VMs get answers. Shared: also those of other projects.',
          },
          approved: {
            label: 'Approved',
            kind: 'checkbox',
            hint: 'Nodes that resolve through FlashDNS also see it. For cluster administrators.',
          },
          ...ACCESS,
          update_keys: {
            label: 'Update keys',
            kind: 'list',
            narrow: true,
            hint: 'Listed-only keys that may update it.',
            advanced,
          },
          allow_update: {
            label: 'Allow updates from',
            kind: 'list',
            narrow: true,
            placeholder: 'Any network',
            advanced,
          },
          ...(zone.primary.producer ? { producer: CATALOGS.producer } : { member_of: CATALOGS.member_of }),
          ...(zone.primary.view && { match_clients: VIEW.match_clients, view_priority: VIEW.view_priority }),
          serial: { label: 'Raise the serial to', kind: 'number', placeholder: String(zone.serial), advanced },
        }
      : {
          primaries: { label: 'Primary servers', kind: 'list', required: true },
          key: { label: 'TSIG key', hint: KEY_HINT },
          ...ACCESS,
        },
    initial: zone.primary ?? { ...zone.copy, ...zone.secondary },
    cli: ({ changeFlags }) => cli('dns', 'zone', 'update', idOf(zone), changeFlags),
    onSubmit: ({ changes }) =>
      dns.PATCH('/v1/zones/{zone}', { params: zoneParams(zone), headers: ifMatch(zone), body: changes }),
  });
