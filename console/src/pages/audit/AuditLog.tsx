import { useQuery } from '@tanstack/react-query';
import { useNavigate, useSearch } from '@tanstack/react-router';
import { ScrollText } from 'lucide-react';
import { aegis, unwrap, type Aegis } from '../../api/client';
import { Button, Page, Properties, Section, SelectField, Table, TextField, Time, useForm } from '../../kit';
import { groupsQuery, usersQuery } from '../identity/queries';
import { Chips, Diff, Mono, TextButton, openDetails, projectsQuery, usePaged } from '../shared';

type Filters = Partial<Record<'about' | 'actor' | 'action' | 'hours', string>>;

const PERIODS = [
  { value: '1', label: 'Last hour' },
  { value: '24', label: 'Last day' },
  { value: '168', label: 'Last week' },
  { value: '720', label: 'Last 30 days' },
];

const UUID = /[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}/g;

/** Returns a function that replaces IDs in a text with current names, or else shortens them. */
function useNames() {
  const known = [useQuery(projectsQuery), useQuery(usersQuery), useQuery(groupsQuery)];
  const names = new Map(known.flatMap(({ data = [] }) => data.map(({ id, name }) => [id, name] as const)));
  return (text: string) => text.replace(UUID, (id) => names.get(id) ?? `…${id.slice(-6)}`);
}

export function AuditLog() {
  const withNames = useNames();
  const filters = useSearch({ strict: false }) as Filters;
  const { about, actor, action, hours } = filters;
  const { query, more } = usePaged(['audit', filters], (page_token) => {
    const since_s = hours ? Math.floor(Date.now() / 1000 - Number(hours) * 3600) : undefined;
    const given = { about: about || undefined, actor: actor || undefined, action: action || undefined };
    return unwrap(aegis.GET('/v1/audit', { params: { query: { ...given, since_s, limit: 50, page_token } } }));
  });
  return (
    <Page title="Audit log" description="Sign-ins and changes to identities and access, newest first.">
      <FilterBar key={JSON.stringify(filters)} filters={filters} />
      <Table
        label="audit records"
        query={query}
        searchable={false}
        rowKey={(record) => String(record.id)}
        empty={{ icon: ScrollText, title: 'No records match' }}
        columns={[
          { header: 'Time', cell: (record) => <Time value={record.time_ms} /> },
          {
            header: 'Action',
            cell: (record) => <TextButton onClick={() => showRecord(record)}>{record.action}</TextButton>,
          },
          { header: 'Actor', cell: (record) => record.actor_name },
          { header: 'Target', secondary: true, cell: (record) => withNames(record.target) },
          { header: 'Detail', secondary: true, cell: (record) => withNames(record.detail ?? '') },
        ]}
      />
      {more}
    </Page>
  );
}

function FilterBar({ filters }: { filters: Filters }) {
  const navigate = useNavigate();
  const { values, bind } = useForm({ about: '', actor: '', action: '', hours: '', ...filters });
  return (
    <form
      className="filter-bar"
      role="search"
      onSubmit={(event) => {
        event.preventDefault();
        void navigate({ to: '.', search: values });
      }}
    >
      <TextField label="Target or detail" type="search" {...bind('about')} />
      <TextField label="Actor" {...bind('actor')} />
      <TextField label="Action" placeholder="iam.binding.*" {...bind('action')} />
      <SelectField label="Period" placeholder="Any time" options={PERIODS} {...bind('hours')} />
      <Button type="submit">Search</Button>
    </form>
  );
}

const fields = (sign: string, values?: object | null) =>
  Object.entries(values ?? {}).map(([key, value]) => `${sign} ${key}: ${JSON.stringify(value)}`);

function showRecord(record: Aegis['AuditView']) {
  openDetails(
    record.action,
    <>
      <Properties
        items={[
          ['Time', new Date(record.time_ms).toLocaleString()],
          ['Actor', record.actor_name],
          ['Target', <Mono>{record.target}</Mono>],
          ['Detail', record.detail],
          ['Address', record.address],
          ['Credential', record.credential],
          ['Allowed by', <Chips items={record.allowed_by} />],
          ['Request ID', <Mono>{record.request_id}</Mono>],
          ['Record number', record.id],
        ]}
      />
      {record.changes?.map(({ what, before, after }) => (
        <Section
          key={what}
          description={<Mono>{what}</Mono>}
          title={before && after ? 'Changed' : after ? 'Created' : 'Deleted'}
        >
          <Diff lines={[...fields('-', before), ...fields('+', after)]} />
        </Section>
      ))}
    </>,
  );
}
