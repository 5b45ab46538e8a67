import { useQuery } from '@tanstack/react-query';
import { KeyRound, Plus } from 'lucide-react';
import { dns, unwrap, type Dns } from '../../api/client';
import { Badge, Button, LABELS_COLUMN, Table } from '../../kit';
import { cli, flag } from '../../lib/command';
import { Chips, labelActions, listAllOf, openConfirm, openSecret, openSettings, yesNo } from '../shared';

const createTsigKey = (project: string) =>
  openSettings<Dns['NewKey']>({
    title: 'Create TSIG key',
    description: 'It has your permissions, within the limits below.',
    submitLabel: 'Create key',
    settings: {
      name: { label: 'Name', placeholder: 'office.example', required: true, flag: false },
      project: {
        label: 'Project',
        options: [project],
        placeholder: 'All of your projects',
        flag: (name) => ['--project-only', flag('project', name)],
      },
      zones: { label: 'Zones', kind: 'list', placeholder: 'All', narrow: true },
      names: { label: 'Record names', kind: 'list', placeholder: 'All', narrow: true },
      types: { label: 'Record types', kind: 'list', placeholder: 'All', narrow: true },
      transfer: { label: 'Allow zone transfers', kind: 'checkbox' },
      listed_only: {
        label: 'Listed only',
        kind: 'checkbox',
        hint: 'It grants nothing until a zone’s settings list it.',
      },
      algorithm: {
        label: 'Algorithm',
        options: ['hmac-sha384', 'hmac-sha512', 'hmac-sha224', 'hmac-sha1', 'hmac-md5'],
        placeholder: 'hmac-sha256',
        advanced: true,
      },
      secret: {
        label: 'Existing secret',
        kind: 'secret',
        placeholder: 'Generate one',
        flag: () => '--secret-stdin',
        advanced: true,
      },
    },
    initial: { project },
    cli: ({ values, flags }) => cli('dns', 'key', 'create', values.name, flags),
    async onSubmit({ values }) {
      const { name, algorithm, secret } = await unwrap(dns.POST('/v1/keys', { body: values }));
      openSecret(`TSIG key ${name}`, [
        ['Secret', secret],
        ['For BIND and nsupdate', `key "${name}" { algorithm ${algorithm}; secret "${secret}"; };`],
      ]);
    },
  });

const deleteKey = (name: string) =>
  openConfirm({
    title: `Delete key ${name}`,
    submitLabel: 'Delete key',
    loses: ['Its secret. Updates and transfers that are signed with it will be refused.'],
    cli: cli('dns', 'key', 'delete', name),
    onSubmit: () => dns.DELETE('/v1/keys/{name}', { params: { path: { name } } }),
  });

export function TsigKeys({ project }: { project: string }) {
  const query = useQuery({
    queryKey: ['tsig-keys'],
    queryFn: () =>
      listAllOf(
        (query) => dns.GET('/v1/keys', { params: { query } }),
        (body) => body.keys,
      ),
  });
  return (
    <Table
      label="TSIG keys"
      query={query}
      rowKey={(key) => key.name}
      empty={{ icon: KeyRound, title: 'No TSIG keys', description: 'A key signs dynamic updates and zone transfers.' }}
      toolbar={
        <Button icon={Plus} onClick={() => createTsigKey(project)}>
          Create TSIG key
        </Button>
      }
      columns={[
        {
          header: 'Name',
          value: (key) => key.name,
          cell: (key) => (
            <>
              {key.name} {key.revoked && <Badge tone="danger">revoked</Badge>}
            </>
          ),
        },
        { header: 'Project', value: (key) => key.project },
        {
          header: 'Limited to',
          secondary: true,
          cell: ({ zones = [], names = [], types = [] }) => <Chips items={[...zones, ...names, ...types]} />,
        },
        { header: 'Transfers', secondary: true, value: (key) => yesNo(key.transfer) },
        { header: 'Algorithm', secondary: true, value: (key) => key.algorithm },
        LABELS_COLUMN,
      ]}
      rowActions={(key) => [
        labelActions.tsigKey(key),
        { label: 'Delete', danger: true, run: () => deleteKey(key.name) },
      ]}
    />
  );
}
