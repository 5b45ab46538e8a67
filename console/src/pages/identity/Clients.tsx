import { useQuery } from '@tanstack/react-query';
import { AppWindow, Plus } from 'lucide-react';
import { aegis, listAll, unwrap, type Aegis } from '../../api/client';
import { ifMatch } from '../../api/versions';
import {
  Advanced,
  Button,
  Checkbox,
  CheckboxGroup,
  ConfirmDialog,
  Copyable,
  FormDialog,
  Notice,
  Page,
  Properties,
  RadioGroup,
  Table,
  Tabs,
  TextArea,
  TextField,
  Time,
  useForm,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import {
  boolFlag,
  Chips,
  editCurrent,
  lines,
  openConfirm,
  openDetails,
  openForm,
  openSecret,
  splitPair,
  TextButton,
  useSettings,
  type Closable,
  type Settings,
} from '../shared';
import { ClientScopes } from './ClientScopes';
import { editPublicKeys } from './principals';
import { groupsQuery } from './queries';
import { Realms } from './Realms';

type Client = Aegis['ClientView'];

const SWITCHES = [
  ['require_mfa', 'Require a second factor'],
  ['require_pkce', 'Require PKCE'],
  ['first_party', 'Skip the consent page'],
  ['device_flow', 'Allow the device flow'],
  ['allow_http', 'Allow plain HTTP URIs outside private networks'],
] as const;

const PROTOCOL: Settings<Aegis['ClientSettings']> = {
  forward_auth_url: {
    label: 'Forward authentication for',
    placeholder: 'https://app.example.com',
    hint: 'An application that nginx, Traefik or Caddy protects.',
    flag: 'forward-auth',
    clear: flag('clear', 'forward-auth'),
  },
  default_scopes: {
    label: 'Default scopes',
    kind: 'list',
    narrow: true,
    placeholder: 'profile, email, groups',
    flag: 'default-scope',
    clear: flag('clear', 'default-scopes'),
  },
  id_token_algorithm: { label: 'ID token algorithm', options: ['RS256', 'ES256'], required: 'once-set' },
  allowed_origins: {
    label: 'Further CORS origins',
    kind: 'list',
    flag: 'allowed-origin',
    clear: flag('clear', 'allowed-origins'),
  },
  backchannel_logout_uri: { label: 'Back-channel logout URI', clear: flag('clear', 'backchannel-logout-uri') },
};

const roleLines = (all: Aegis['ClientSettings']['roles']) => all?.map(({ role, group }) => `${role}=${group}`);
const claimLines = (all: Aegis['ClientSettings']['claims']) => all?.map(({ name, source }) => `${name}=${source}`);

const TOKENS: Settings<Aegis['ClientSettings']> = {
  audiences: {
    label: 'Audiences',
    kind: 'list',
    hint: 'The APIs that its access tokens are for.',
    flag: 'audience',
    clear: flag('clear', 'audiences'),
  },
  roles: {
    label: 'Roles',
    kind: 'lines',
    narrow: true,
    hint: 'One ROLE=GROUP per line.',
    show: (all) => roleLines(all)?.join('\n') ?? '',
    parse: (text) =>
      lines(text)
        .map(splitPair)
        .map(([role, group]) => ({ role, group })),
    flag: (all) => flag('role', roleLines(all)),
    clear: flag('clear', 'roles'),
  },
  claims: {
    label: 'Claims',
    kind: 'lines',
    narrow: true,
    placeholder: 'dept=attribute:department',
    hint: 'One NAME=SOURCE per line.',
    show: (all) => claimLines(all)?.join('\n') ?? '',
    parse: (text) =>
      lines(text)
        .map(splitPair)
        .map(([name, source]) => ({ name, source })),
    flag: (all) => flag('claim', claimLines(all)),
    clear: flag('clear', 'claims'),
  },
  client_credentials: { label: 'Let the client get tokens for itself', kind: 'checkbox' },
  service_groups: {
    label: 'Groups of those tokens',
    kind: 'lines',
    hint: 'One per line.',
    flag: 'service-group',
    clear: flag('clear', 'service-groups'),
  },
};

const FURTHER: Settings<Aegis['ClientProtocol']> = {
  optional_scopes: {
    label: 'Optional scopes',
    kind: 'list',
    hint: 'The client scopes that it may request.',
    flag: 'optional-scope',
    clear: flag('clear', 'optional-scopes'),
  },
  token_format: { label: 'Token format', options: ['standard', 'keycloak'], required: 'once-set' },
  access_token_lifetime_s: {
    label: 'Token lifetime (s)',
    kind: 'number',
    hint: '0 stands for the cluster’s.',
    required: 'once-set',
    flag: (seconds) => flag('access-token-lifetime', String(seconds)),
  },
};

const REALM_ROLES: Settings<Aegis['ClientProtocol']> = {
  restrict_roles: { label: 'Limit the realm’s roles in its tokens', kind: 'checkbox' },
  allowed_roles: {
    label: 'Roles that pass that limit',
    kind: 'lines',
    hint: 'One group per line. Its own roles, and those that its scopes require, always pass.',
    flag: 'allowed-role',
    clear: flag('clear', 'allowed-roles'),
  },
};

const BROWSER: Settings<Aegis['ClientProtocol']> = {
  allow_wildcard_redirects: { label: 'Allow * at the end of a URI’s path', kind: 'checkbox' },
  allow_fragment_response: { label: 'Allow responses in the URL’s fragment', kind: 'checkbox' },
  silent_sign_in: { label: 'Let its pages watch the session from a frame', kind: 'checkbox' },
};

const clientIdOf = (client: Client) => client.client_id || client.name;
const typeOf = (client: Client) => (client.public ? 'public' : 'confidential');
const paramsOf = (client: string) => ({ path: { client } });

export function Clients() {
  return (
    <Page
      title="OAuth clients"
      description="Applications that sign users in through OpenID Connect."
      actions={
        <Button variant="primary" icon={Plus} permission="iam.client.create" onClick={() => openForm(ClientForm, {})}>
          Create client
        </Button>
      }
    >
      <Tabs
        tabs={[
          { id: 'clients', label: 'Clients', content: <ClientList /> },
          { id: 'scopes', label: 'Client scopes', content: <ClientScopes /> },
          { id: 'realms', label: 'Realms', content: <Realms /> },
        ]}
      />
    </Page>
  );
}

function ClientList() {
  const query = useQuery({
    queryKey: ['clients'],
    queryFn: () => listAll((query) => aegis.GET('/v1/clients', { params: { query } })),
  });
  const outdated = query.data?.filter((client) => client.needs_new_import).map(clientIdOf) ?? [];
  return (
    <>
      {outdated.length > 0 && (
        <Notice tone="warning" title="Import the realm of these clients again">
          An earlier release imported {outdated.join(', ')}. Their tokens may have claims that Keycloak gave only to a
          role.
        </Notice>
      )}
      <Table
        label="clients"
        query={query}
        rowKey={(client) => client.name}
        empty={{
          icon: AppWindow,
          title: 'No OAuth clients',
          description: 'Register an application, such as Grafana or GitLab, for single sign-on.',
        }}
        columns={[
          {
            header: 'Client ID',
            value: clientIdOf,
            cell: (client) => <TextButton onClick={() => showClient(client)}>{clientIdOf(client)}</TextButton>,
          },
          { header: 'Type', value: typeOf },
          { header: 'Realm', secondary: true, value: (client) => client.protocol?.realm ?? '' },
          {
            header: 'Redirect URIs',
            secondary: true,
            value: (client) => client.redirect_uris.join(' '),
            cell: (client) => <Chips items={client.redirect_uris} />,
          },
          {
            header: 'Created',
            secondary: true,
            value: (client) => client.created_ms,
            cell: (client) => <Time value={client.created_ms} />,
          },
        ]}
        rowActions={clientActions}
      />
    </>
  );
}

function showClient(client: Client) {
  const { settings = {}, protocol = {} } = client;
  openDetails(
    client.name,
    <Properties
      items={[
        ['Client ID', <Copyable text={clientIdOf(client)} />],
        ['Type', typeOf(client)],
        ['Redirect URIs', <Chips items={client.redirect_uris} />],
        ['Sign-out URIs', <Chips items={client.logout_uris} />],
        ['Allowed groups', settings.allowed_groups?.length ? <Chips items={settings.allowed_groups} /> : 'All users'],
        ...SWITCHES.map(([key, label]): [string, string] => [label, settings[key] ? 'Yes' : 'No']),
        ['Realm', protocol.realm],
        ['Token format', protocol.token_format],
        ['Default scopes', <Chips items={settings.default_scopes} />],
        ['Optional scopes', <Chips items={protocol.optional_scopes} />],
        ['Audiences', <Chips items={settings.audiences} />],
        ['Roles', <Chips items={roleLines(settings.roles)} />],
        ['Claims', <Chips items={claimLines(settings.claims)} />],
        ['Forward authentication', settings.forward_auth_url],
        ['ID token algorithm', settings.id_token_algorithm],
      ]}
    />,
  );
}

function showSecret({ client, client_secret, issuer }: Aegis['NewClientSecret']) {
  if (!client_secret) return;
  openSecret(`Credentials of ${client.name}`, [
    ['Issuer', issuer],
    ['Client ID', clientIdOf(client)],
    ['Client secret', client_secret],
  ]);
}

function clientActions(client: Client): Actions {
  const { name } = client;
  const [params, permission] = [paramsOf(name), 'iam.client.update'];
  const editKeys = () =>
    editCurrent(aegis.GET('/v1/clients/{client}/public-keys', { params }), (keys) =>
      editPublicKeys(keys, ['iam', 'client', 'keys', name], (body) =>
        aegis.PUT('/v1/clients/{client}/public-keys', { params, headers: ifMatch(keys), body }),
      ),
    );
  const revokeOld = () =>
    openConfirm({
      title: `Revoke the previous secret of ${name}`,
      submitLabel: 'Revoke secret',
      loses: ['The previous secret. An application that still uses it cannot sign users in.'],
      cli: cli('iam', 'client', 'update', name, '--revoke-old-secret'),
      onSubmit: () => aegis.PATCH('/v1/clients/{client}', { params, body: { revoke_old_secret: true } }),
    });
  const remove = () =>
    openConfirm({
      title: `Delete client ${name}`,
      submitLabel: 'Delete client',
      loses: [`The settings and credentials of ${name}. Users can no longer sign in to that application.`],
      typeToConfirm: name,
      cli: cli('iam', 'client', 'delete', name),
      onSubmit: () => aegis.DELETE('/v1/clients/{client}', { params }),
    });
  return [
    {
      label: 'Edit',
      permission,
      run: () =>
        editCurrent(aegis.GET('/v1/clients/{client}', { params }), (existing) => openForm(ClientForm, { existing })),
    },
    !client.public && { label: 'Public keys', permission, run: editKeys },
    !client.public && { label: 'Rotate secret', permission, run: () => openForm(RotateSecret, { name }) },
    client.has_old_secret && { label: 'Revoke previous secret', permission, run: revokeOld },
    { label: 'Delete', permission: 'iam.client.delete', danger: true, separated: true, run: remove },
  ];
}

function RotateSecret({ name, onClose }: { name: string } & Closable) {
  const { values, bind } = useForm({ keep_old: true });
  return (
    <ConfirmDialog
      title={`Rotate the secret of ${name}`}
      submitLabel="Rotate secret"
      onClose={onClose}
      danger={!values.keep_old}
      loses={
        values.keep_old ? [] : ['The current secret. The application cannot sign users in until it has the new one.']
      }
      cli={cli('iam', 'client', 'secret', name, flag('keep-old', values.keep_old))}
      onSubmit={async () =>
        showSecret(await unwrap(aegis.POST('/v1/clients/{client}/secrets', { params: paramsOf(name), body: values })))
      }
    >
      <Checkbox
        label="Keep the current secret valid"
        hint="Until you revoke it, or rotate again."
        {...bind('keep_old')}
      />
    </ConfirmDialog>
  );
}

function ClientForm({ existing, onClose }: { existing?: Client } & Closable) {
  const old = existing?.settings ?? {};
  const { values, set, bind } = useForm({
    name: existing?.name ?? '',
    type: existing ? typeOf(existing) : 'confidential',
    redirects: existing?.redirect_uris.join('\n') ?? '',
    logouts: existing?.logout_uris.join('\n') ?? '',
    groups: old.allowed_groups ?? [],
    switches: {} as Pick<Aegis['ClientSettings'], (typeof SWITCHES)[number][0]>,
  });
  const { name, groups, switches } = values;
  const protocol = useSettings(PROTOCOL, old);
  const tokens = useSettings(TOKENS, old);
  const oldProtocol = existing?.protocol ?? {};
  const further = useSettings<Aegis['ClientProtocol']>(
    {
      realm: !existing && { label: 'Realm', hint: 'An imported realm. Only its users can then sign in.' },
      ...FURTHER,
      ...(oldProtocol.realm && REALM_ROLES),
    },
    oldProtocol,
  );
  const browser = useSettings(BROWSER, oldProtocol);
  const isPublic = values.type === 'public';
  const known = useQuery(groupsQuery).data?.map((group) => group.display_name ?? group.name) ?? [];
  const body = {
    redirect_uris: lines(values.redirects),
    logout_uris: lines(values.logouts),
    settings: {
      ...switches,
      ...protocol.changes,
      ...tokens.changes,
      // A new client of a realm admits the realm's users, unless the request names groups.
      ...((existing || groups.length > 0) && { allowed_groups: groups }),
    },
    ...((further.isChanged || browser.isChanged) && { protocol: { ...further.changes, ...browser.changes } }),
  };
  const list = (option: string, items: string[]) =>
    existing && items.length === 0 ? flag('clear', `${option}s`) : flag(option, items);
  const options = [
    flag('public', isPublic && !existing),
    list('redirect-uri', body.redirect_uris),
    list('logout-uri', body.logout_uris),
    list('allowed-group', groups),
    protocol.changeFlags,
    tokens.changeFlags,
    further.changeFlags,
    browser.changeFlags,
    Object.entries(switches).map(([key, on]) => boolFlag(key.replace('_', '-'), !!on)),
  ];
  return (
    <FormDialog
      title={existing ? `Edit client ${name}` : 'Create OAuth client'}
      submitLabel={existing ? 'Save' : 'Create client'}
      onClose={onClose}
      cli={cli('iam', 'client', existing ? 'update' : 'create', name, options)}
      onSubmit={async () =>
        existing
          ? aegis.PATCH('/v1/clients/{client}', { params: paramsOf(name), headers: ifMatch(existing), body })
          : showSecret(await unwrap(aegis.POST('/v1/clients', { body: { name, public: isPublic, ...body } })))
      }
    >
      {!existing && <TextField label="Client ID" required maxLength={255} {...bind('name')} />}
      {!existing && (
        <RadioGroup
          label="Type"
          options={[
            { value: 'confidential', label: 'Confidential' },
            { value: 'public', label: 'Public' },
          ]}
          hint={
            isPublic
              ? 'A browser or native application. It gets no secret and must use PKCE.'
              : 'A server that can keep a secret.'
          }
          {...bind('type')}
        />
      )}
      <TextArea
        label="Redirect URIs"
        rows={2}
        required={!existing && !tokens.values.client_credentials && !protocol.values.forward_auth_url}
        placeholder="https://app.example.com/oauth/callback"
        hint="One per line."
        {...bind('redirects')}
      />
      {known.length + groups.length > 0 && (
        <CheckboxGroup
          label="Allowed groups"
          options={[...new Set([...known, ...groups])]}
          hint="Without any, every user may sign in."
          {...bind('groups')}
        />
      )}
      <Advanced title="Tokens and claims">
        {tokens.fields}
        {further.fields}
      </Advanced>
      <Advanced title="Browser applications">{browser.fields}</Advanced>
      <Advanced>
        <TextArea
          label="Sign-out URIs"
          rows={2}
          hint="Where users may be sent after they sign out."
          {...bind('logouts')}
        />
        {protocol.fields}
        {SWITCHES.map(([key, label]) => (
          <Checkbox
            key={key}
            label={label}
            value={switches[key] ?? old[key] ?? key === 'device_flow'}
            onChange={(on) => set({ switches: { ...switches, [key]: on } })}
          />
        ))}
      </Advanced>
    </FormDialog>
  );
}
