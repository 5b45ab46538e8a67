import { useQuery } from '@tanstack/react-query';
import { useNavigate, useSearch } from '@tanstack/react-router';
import { ScrollText } from 'lucide-react';
import { aegis, unwrap, type Aegis } from '../../api/client';
import {
  ActionButton,
  Button,
  CodeBlock,
  Page,
  Properties,
  Section,
  SelectField,
  Table,
  TextField,
  Time,
  useForm,
  useProject,
} from '../../kit';
import { Policies } from '../identity/Policies';
import { groupsQuery, usersQuery } from '../identity/queries';
import { usernameOf } from '../identity/userForms';
import { Chips, Diff, Mono, TextButton, openDetails, projectsQuery, usePaged } from '../shared';
import { useTitles } from './titles';

const NO_FILTERS = { about: '', actor: '', action: '', project: '', resource: '', result: '', hours: '', until: '' };
type Filters = Partial<typeof NO_FILTERS>;

/** The server searches a part of the log per page, so a page can be empty although more follow. */
const MAX_EMPTY_PAGES = 10;

const RESULTS = ['success', 'denied', 'failure', 'unknown'].map((value) => ({ value, label: value }));

const PERIODS = [
  { value: '1', label: 'Last hour' },
  { value: '24', label: 'Last day' },
  { value: '168', label: 'Last week' },
  { value: '720', label: 'Last 30 days' },
];

const UUID = /[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}/g;
/** Kinds whose IDs lead to no name. */
const UNNAMED = new RegExp(`^(binding|browser|deny|role|session)[ /]${UUID.source}`);

/** `withNames` replaces IDs with current names, or else shortens them. `annotate` adds the names and keeps each ID. */
function useNames(enabled: boolean) {
  const names = new Map<string, string>();
  for (const { id, name } of useQuery(projectsQuery).data ?? []) names.set(id, name);
  for (const user of useQuery({ ...usersQuery, enabled }).data ?? []) names.set(user.id, usernameOf(user));
  for (const group of useQuery({ ...groupsQuery, enabled }).data ?? [])
    names.set(group.id, group.display_name ?? group.name);
  return {
    withNames: (text: string) => text.replace(UNNAMED, '$1').replace(UUID, (id) => names.get(id) ?? `…${id.slice(-6)}`),
    annotate: (text: string) => text.replace(UUID, (id) => (names.has(id) ? `${names.get(id)} (${id})` : id)),
  };
}

const targetOf = ({ target }: Aegis['AuditView']) => (target === 'root' ? 'cluster' : target);

export const AuditLog = () => <Records />;

export const ProjectAuditLog = () => <Records project={useProject()} />;

function Records({ project }: { project?: string }) {
  const { withNames, annotate } = useNames(!project);
  const titleOf = useTitles();
  // A parameter with a dot belongs to the table.
  const parameters = Object.entries(useSearch({ strict: false }) as Filters);
  const filters: Filters = Object.fromEntries(parameters.filter(([name]) => !name.includes('.')));
  const { query, more } = usePaged(['audit', project, filters], async (page_token) => {
    const { hours, until } = filters;
    const until_s = until ? Math.floor(Date.parse(until) / 1000) : undefined;
    const given = {
      about: filters.about || undefined,
      actor: filters.actor || undefined,
      action: filters.action || undefined,
      resource: filters.resource || undefined,
      result: (filters.result || undefined) as Aegis['AuditResult'] | undefined,
      project: project ?? (filters.project || undefined),
      since_s: hours ? Math.floor((until_s ?? Date.now() / 1000) - Number(hours) * 3600) : undefined,
      until_s,
      limit: 50,
    };
    for (let pages = 1; ; pages++) {
      const page = await unwrap(aegis.GET('/v1/audit', { params: { query: { ...given, page_token } } }));
      if (page.items.length || !page.next_page_token || pages === MAX_EMPTY_PAGES) return page;
      page_token = page.next_page_token;
    }
  });
  return (
    <Page
      title={project ? 'Activity' : 'Audit log'}
      description="Who changed or accessed what, newest first."
      actions={!project && <ActionButton action={{ label: 'Signed checkpoint', run: showCheckpoint }} />}
    >
      <FilterBar key={JSON.stringify(filters)} filters={filters} inProject={!!project} />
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
            cell: (record) => (
              <TextButton onClick={() => showRecord(record, titleOf(record), annotate)}>{titleOf(record)}</TextButton>
            ),
          },
          { header: 'Actor', cell: (record) => record.actor_name },
          { header: 'Target', secondary: true, cell: (record) => withNames(targetOf(record)) },
          { header: 'Project', secondary: true, cell: (record) => record.project },
          { header: 'Result', cell: (record) => record.result },
          { header: 'Detail', secondary: true, cell: (record) => withNames(record.detail ?? '') },
        ]}
      />
      {more}
    </Page>
  );
}

async function showCheckpoint() {
  const { checkpoint, key } = await unwrap(aegis.GET('/v1/audit/checkpoint'));
  openDetails(
    'Signed checkpoint',
    <>
      <p>
        Keep both outside the cluster. With them, <code>hearth audit verify</code> detects a rewritten log.
      </p>
      <Properties
        items={[
          ['Checkpoint', <CodeBlock text={checkpoint} />],
          ['Public key', <CodeBlock text={key} />],
        ]}
      />
    </>,
  );
}

function FilterBar({ filters, inProject }: { filters: Filters; inProject: boolean }) {
  const navigate = useNavigate();
  const { values, bind } = useForm({ ...NO_FILTERS, ...filters });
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
      {!inProject && <TextField label="Project" placeholder="Name or ID" {...bind('project')} />}
      <TextField label="Resource" placeholder="vm/web" {...bind('resource')} />
      <SelectField label="Result" placeholder="Any" options={RESULTS} {...bind('result')} />
      <SelectField label="Period" placeholder="Any time" options={PERIODS} {...bind('hours')} />
      <TextField label="Before" type="datetime-local" {...bind('until')} />
      <Button type="submit">Search</Button>
    </form>
  );
}

/** `v` is the version of the stored format. */
const fields = (sign: string, values?: object | null) =>
  Object.entries(values ?? {})
    .filter(([key]) => key !== 'v')
    .map(([key, value]) => `${sign} ${key}: ${JSON.stringify(value)}`);

function showRecord(record: Aegis['AuditView'], title: string, annotate: (text: string) => string) {
  openDetails(
    title,
    <>
      <Properties
        items={[
          ['Time', new Date(record.time_ms).toLocaleString()],
          ['Actor', record.actor_name],
          ['Target', annotate(targetOf(record))],
          ['Project', record.project ?? record.project_id],
          ['Result', record.status ? `${record.result} (${record.status})` : record.result],
          ['Detail', annotate(record.detail ?? '')],
          ['Address', record.address],
          ['Credential', record.credential],
          [
            'Allowed by',
            <Policies references={record.allowed_by} scope={record.project ? `project/${record.project}` : 'root'} />,
          ],
          [
            'As recorded',
            <Chips
              items={[record.actor, record.action, record.operation, record.target].flatMap((one) => one || [])}
            />,
          ],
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
          <Diff lines={[...fields('-', before), ...fields('+', after)].map(annotate)} />
        </Section>
      ))}
    </>,
  );
}
