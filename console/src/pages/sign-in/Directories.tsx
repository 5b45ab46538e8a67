import { useQuery } from '@tanstack/react-query';
import { BookUser, Plus } from 'lucide-react';
import { aegis, listAll, unwrap, type Aegis } from '../../api/client';
import { ifMatch, requireNew } from '../../api/versions';
import { Button, Table, Time, toast } from '../../kit';
import { cli, flag } from '../../lib/command';
import { plural } from '../../lib/format';
import {
  caSetting,
  editCurrent,
  Mono,
  NAME_SETTING,
  openConfirm,
  openDetails,
  openSettings,
  Warnings,
} from '../shared';

const permission = 'iam.provider.set';
const paramsOf = (directory: string) => ({ path: { directory } });
const read = (name: string) => aegis.GET('/v1/directories/{directory}', { params: paramsOf(name) });
const optional = { placeholder: 'Default', narrow: true, advanced: true };

const editDirectory = (existing?: Aegis['Directory']) =>
  openSettings<Aegis['DirectorySettings'] & { name: string }>({
    title: existing ? `Edit directory ${existing.name}` : 'Add LDAP directory',
    description: 'The settings are tried before they are saved.',
    submitLabel: existing ? 'Save' : 'Add directory',
    initial: { primary_groups: !existing, ...existing?.settings },
    settings: {
      name: !existing && NAME_SETTING,
      url: { label: 'URL', required: true, placeholder: 'ldaps://ldap.example.org', flag: false },
      bind_dn: { label: 'Bind DN', narrow: true, placeholder: 'Anonymous' },
      bind_password: {
        label: 'Bind password',
        kind: 'secret',
        narrow: true,
        hint: existing && 'Enter it again with every change.',
        flag: false,
      },
      kind: {
        label: 'Schema',
        options: [
          { value: 'ldap', label: 'LDAP' },
          { value: 'active_directory', label: 'Active Directory' },
        ],
        flag: (kind) => flag('kind', kind.replace('_', '-')),
        ...optional,
      },
      username_attribute: { label: 'Username attribute', ...optional },
      base_dn: { label: 'User base DN', ...optional },
      user_filter: { label: 'User filter', ...optional },
      group_base_dn: { label: 'Group base DN', ...optional },
      group_filter: { label: 'Group filter', ...optional },
      sync_interval_s: {
        label: 'Synchronize every (s)',
        kind: 'number',
        flag: (seconds) => flag('sync-interval', `${seconds}s`),
        ...optional,
      },
      primary_groups: { label: 'Primary groups', kind: 'toggle', required: 'once-set', ...optional },
      fallback_urls: { label: 'Fallback URLs', kind: 'list', flag: 'fallback-url', advanced: true },
      pinned_certificates: {
        label: 'Pinned certificates',
        kind: 'list',
        hint: 'SHA-256 fingerprints, instead of a CA.',
        flag: 'pin',
        advanced: true,
      },
      ca: caSetting('ca'),
      allow_plaintext: {
        label: 'Do not use StartTLS',
        kind: 'checkbox',
        hint: 'Passwords then cross the network unencrypted.',
        advanced: true,
      },
    },
    cli: ({ values, flags }) => cli('iam', 'directory', 'set', existing?.name ?? values.name, values.url, flags),
    async onSubmit({ values: { name, ...body } }) {
      if (!existing) await requireNew('a directory', read(name));
      await aegis.PUT('/v1/directories/{directory}', {
        params: paramsOf(existing?.name ?? name),
        headers: ifMatch(existing),
        body,
      });
    },
  });

async function synchronize(name: string) {
  const { error, changes, skipped } = await unwrap(
    aegis.POST('/v1/directories/{directory}/sync', { params: paramsOf(name) }),
  );
  if (error) throw new Error(error);
  toast.success(`Synchronized ${name}`, plural(changes, 'change'));
  if (skipped.length > 0) openDetails('Entries that were left out', <Warnings items={skipped} />);
}

const deleteDirectory = (name: string) =>
  openConfirm({
    title: `Delete directory ${name}`,
    submitLabel: 'Delete directory',
    loses: ['Its settings. Its users are disabled, but keep their roles.'],
    typeToConfirm: name,
    cli: cli('iam', 'directory', 'delete', name),
    onSubmit: () => aegis.DELETE('/v1/directories/{directory}', { params: paramsOf(name) }),
  });

export function Directories() {
  const query = useQuery({
    queryKey: ['directories'],
    queryFn: () => listAll((query) => aegis.GET('/v1/directories', { params: { query } })),
  });
  return (
    <>
      <Warnings
        tone="danger"
        items={query.data?.map(({ name, last_sync }) => last_sync?.error && `\`${name}\`: ${last_sync.error}`)}
      />
      <Table
        label="directories"
        query={query}
        rowKey={(one) => one.name}
        empty={{
          icon: BookUser,
          title: 'No LDAP directories',
          description: 'Take users and groups from OpenLDAP or Active Directory.',
        }}
        toolbar={
          <Button variant="primary" icon={Plus} permission={permission} onClick={() => editDirectory()}>
            Add directory
          </Button>
        }
        columns={[
          { header: 'Name', value: (one) => one.name },
          { header: 'URL', cell: (one) => <Mono>{one.settings.url}</Mono> },
          { header: 'Users', secondary: true, value: (one) => one.last_sync?.users },
          { header: 'Groups', secondary: true, value: (one) => one.last_sync?.groups },
          { header: 'Synchronized', secondary: true, cell: (one) => <Time value={one.last_sync?.time_ms} /> },
        ]}
        rowActions={({ name }) => [
          { label: 'Edit', permission, run: () => editCurrent(read(name), editDirectory) },
          { label: 'Synchronize now', permission, run: () => synchronize(name) },
          { label: 'Delete', permission: 'iam.provider.delete', danger: true, run: () => deleteDirectory(name) },
        ]}
      />
    </>
  );
}
