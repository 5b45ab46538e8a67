import { useQuery } from '@tanstack/react-query';
import { LogIn, Plus } from 'lucide-react';
import { aegis, listAll, type Aegis } from '../../api/client';
import { ifMatch, requireNew } from '../../api/versions';
import { Button, Copyable, Table } from '../../kit';
import { cli, flag } from '../../lib/command';
import {
  caSetting,
  editCurrent,
  lines,
  Mono,
  NAME_SETTING,
  openConfirm,
  openSettings,
  yesNo,
  type Settings,
} from '../shared';

type Provider = Aegis['ProviderView'];
interface Connection {
  name: string;
  issuer: string;
  ca?: string;
  client_id?: string;
  secret?: string;
  create_users?: boolean;
}

const permission = 'iam.provider.set';
const paramsOf = (provider: string) => ({ path: { provider } });
const read = (name: string) => aegis.GET('/v1/providers/{provider}', { params: paramsOf(name) });
const mappingLines = (all: Aegis['GroupMapping'][] = []) => all.map(({ external, group }) => `${external}=${group}`);

const CLAIMS: Settings<Aegis['ProviderSettings']> = {
  group_mappings: {
    label: 'Group mappings',
    kind: 'lines',
    hint: 'One EXTERNAL=GROUP per line. Users join and leave these groups at each sign-in.',
    show: (all) => mappingLines(all).join('\n'),
    // The provider's name for a group may be a DN, which contains `=`.
    parse: (text) =>
      lines(text)
        .map((line) => line.split(/=(?=[^=]*$)/))
        .map(([external = '', group = '']) => ({ external, group })),
    flag: (all) => flag('map-group', mappingLines(all)),
    clear: flag('clear', 'group-mappings'),
  },
  groups_claim: { label: 'Groups claim', narrow: true, placeholder: 'groups', required: 'once-set' },
  extra_scopes: {
    label: 'Extra scopes',
    kind: 'list',
    narrow: true,
    flag: 'extra-scope',
    clear: flag('clear', 'extra-scopes'),
  },
  trust_mfa: { label: 'Trust its second factor', kind: 'toggle', required: 'once-set' },
  mfa_acr_values: {
    label: 'acr values of a second factor',
    kind: 'list',
    narrow: true,
    flag: 'mfa-acr',
    clear: flag('clear', 'mfa-acr-values'),
  },
  external_id_claim: {
    label: 'Claim with the SCIM external ID',
    placeholder: 'None',
    clear: flag('clear', 'external-id-claim'),
  },
  trust_email: {
    label: 'Treat its email addresses as verified',
    kind: 'checkbox',
    hint: 'For a provider that does not say, such as Entra ID.',
  },
  link_by_email: { label: 'Link users by their verified email address', kind: 'checkbox' },
};

/** Adds a provider, or replaces the credentials of `existing`. */
const connectProvider = (existing?: Provider) =>
  openSettings<Connection>({
    title: existing ? `Credentials at ${existing.name}` : 'Add identity provider',
    submitLabel: existing ? 'Save' : 'Add provider',
    settings: {
      name: !existing && NAME_SETTING,
      issuer: !existing && {
        label: 'Issuer URL',
        required: true,
        placeholder: 'https://accounts.example.org',
        flag: false,
      },
      client_id: {
        label: 'Client ID',
        narrow: true,
        required: !!existing,
        hint: 'Without it, only workloads can sign in.',
      },
      secret: { label: 'Client secret', kind: 'secret', narrow: true, required: !!existing, flag: false },
      create_users: { label: 'Create users at their first sign-in', kind: 'checkbox', hint: 'They get no roles.' },
      ca: {
        ...caSetting('ca'),
        ...(existing && { advanced: false, hint: 'If it was added with one, enter exactly the same text again.' }),
      },
    },
    initial: { create_users: existing?.creates_users },
    cli: ({ values, flags }) =>
      cli('iam', 'provider', 'set', existing?.name ?? values.name, existing?.issuer ?? values.issuer, flags),
    async onSubmit({ values: { name, issuer, ca, client_id, secret = '', create_users } }) {
      if (!existing) await requireNew('a provider', read(name));
      const client = client_id ? { id: client_id, secret, creates_users: create_users } : undefined;
      await aegis.PUT('/v1/providers/{provider}', {
        params: paramsOf(existing?.name ?? name),
        headers: ifMatch(existing),
        body: { issuer: existing?.issuer ?? issuer, ca, client },
      });
    },
  });

const editProvider = (provider: Provider) =>
  openSettings({
    title: `Edit provider ${provider.name}`,
    submitLabel: 'Save',
    isEdit: true,
    settings: CLAIMS,
    initial: provider.settings ?? {},
    cli: ({ changeFlags }) => cli('iam', 'provider', 'update', provider.name, changeFlags),
    onSubmit: ({ changes }) =>
      aegis.PATCH('/v1/providers/{provider}', {
        params: paramsOf(provider.name),
        headers: ifMatch(provider),
        body: changes,
      }),
  });

const deleteProvider = (name: string) =>
  openConfirm({
    title: `Delete provider ${name}`,
    submitLabel: 'Delete provider',
    loses: ['Its settings, and all identities that are linked through it'],
    typeToConfirm: name,
    cli: cli('iam', 'provider', 'delete', name),
    onSubmit: () => aegis.DELETE('/v1/providers/{provider}', { params: paramsOf(name) }),
  });

export function Providers() {
  const query = useQuery({
    queryKey: ['providers'],
    queryFn: () => listAll((query) => aegis.GET('/v1/providers', { params: { query } })),
  });
  return (
    <Table
      label="identity providers"
      query={query}
      rowKey={(one) => one.name}
      empty={{
        icon: LogIn,
        title: 'No identity providers',
        description: 'Let people and CI jobs sign in through another OpenID Connect issuer.',
      }}
      toolbar={
        <Button variant="primary" icon={Plus} permission={permission} onClick={() => connectProvider()}>
          Add provider
        </Button>
      }
      columns={[
        { header: 'Name', value: (one) => one.name },
        { header: 'Issuer', value: (one) => one.issuer, cell: (one) => <Mono>{one.issuer}</Mono> },
        {
          header: 'Redirect URI to register',
          secondary: true,
          cell: (one) => one.redirect_uri && <Copyable text={one.redirect_uri} />,
        },
        { header: 'Creates users', secondary: true, value: (one) => yesNo(one.creates_users) },
      ]}
      rowActions={({ name }) => [
        { label: 'Edit', permission, run: () => editCurrent(read(name), editProvider) },
        { label: 'Replace credentials', permission, run: () => editCurrent(read(name), connectProvider) },
        { label: 'Delete', permission: 'iam.provider.delete', danger: true, run: () => deleteProvider(name) },
      ]}
    />
  );
}
