// What users, service accounts and OAuth clients have in common.

export const editBoundary = (subject: string) => editCurrent(aegis.GET('/v1/boundaries', { params: { query: { subject } } }), (boundary) => openForm(BoundaryForm, { boundary }));

function BoundaryForm({ boundary, onClose }: { boundary: Aegis['Boundary'] } & Closable) {
  const { subject, limit } = boundary;
  return <SettingsDialog<Aegis['Limit']> title="Permission boundary" description="The most that this account may do, whatever roles it is granted." submitLabel="Save" isEdit onClose={onClose}
    settings={{ role: { label: 'Role', options: useRoleNames(), placeholder: 'No boundary' }, on: { label: 'Scope', required: true, narrow: true, hint: 'Such as root or project/shop.' } }}
    initial={limit ?? { on: 'root' }}
    cli={({ values: { role, on } }) => cli('iam', 'boundary', role ? ['set', subject, role, flag('on', on)] : ['clear', subject])}
    onSubmit={({ values }) => aegis.PUT('/v1/boundaries', { headers: ifMatch(boundary), body: { subject, limit: values.role ? values : undefined } })} />;
}

const splitPem = (text = '') => text.split(/(?=-----BEGIN)/).filter((key) => key.trim()).map((key) => `${key.trim()}\n`);

export const editPublicKeys = (current: Aegis['PublicKeys'], command: Word, save: (body: Aegis['PublicKeys']) => unknown) => openSettings<{ text?: string }>({
  title: 'Public keys', description: 'They verify the assertions with which it signs in (private_key_jwt).', submitLabel: 'Save', isEdit: true, wide: true,
  settings: { text: { label: 'Keys', kind: 'multiline', placeholder: '-----BEGIN PUBLIC KEY-----', hint: 'In PEM format, one after the other: P-256, Ed25519 or RSA.' } },
  initial: { text: current.keys.join('\n') },
  cli: ({ values }) => cli(command, splitPem(values.text).map((_, index) => `key${index + 1}.pem`)),
  onSubmit: ({ values }) => save({ keys: splitPem(values.text) }),
});

const linkIdentity = (subject: string) => openSettings<Omit<Aegis['Link'], 'subject'>>({
  title: 'Link a federated identity', description: 'Whoever has that identity can act as this account.', submitLabel: 'Link identity',
  settings: {
    provider: { label: 'Provider', required: true, hint: 'The name of an identity provider, or “vm” for a VM of this cluster.' },
    sub: { label: 'Subject at the provider', required: true, hint: 'The sub claim of its tokens, or the VM’s ID.' },
  },
  cli: ({ values: { provider = '', sub = '' } }) => cli('iam', 'link', 'create', operands(subject, provider, sub)),
  onSubmit: ({ values }) => aegis.POST('/v1/links', { body: { ...values, subject } }),
});

const unlink = (link: Aegis['Link']) => openPrompt({
  title: `Unlink ${link.sub}`, description: 'A user’s sessions and API keys are revoked too.', submitLabel: 'Unlink', danger: true,
  cli: cli('iam', 'link', 'delete', operands(link.subject, link.provider, link.sub)), onSubmit: () => aegis.DELETE('/v1/links', { params: { query: link } }),
});

export function FederatedIdentities({ subject, permission }: { subject: string; permission: string }) {
  const query = useQuery({ queryKey: ['links', subject], queryFn: () => unwrap(aegis.GET('/v1/links', { params: { query: { subject } } })) });
  return <Section title="Federated identities" actions={<Button icon={Plus} permission={permission} onClick={() => linkIdentity(subject)}>Link identity</Button>}>
    <Table label="federated identities" query={query} searchable={false} rowKey={(link) => `${link.provider} ${link.sub}`} empty={{ icon: Link2, title: 'No federated identities' }}
      columns={[
        { header: 'Provider', value: (link) => link.provider },
        { header: 'Subject', cell: (link) => <Mono>{link.sub}</Mono> },
        { header: 'Action', align: 'right', cell: (link) => <Button small permission={permission} onClick={() => unlink(link)}>Unlink</Button> },
      ]} />
  </Section>;
}
