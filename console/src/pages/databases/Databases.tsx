import { useQuery } from '@tanstack/react-query';
import { Database, Plus } from 'lucide-react';
import { db, unwrap, type Db } from '../../api/client';
import { ifMatch } from '../../api/versions';
import {
  Button,
  Card,
  CodeBlock,
  FormDialog,
  LABELS_COLUMN,
  Link,
  NameField,
  NumberField,
  Page,
  Properties,
  Table,
  Tabs,
  toast,
  useForm,
  useGo,
  useParam,
  useProject,
  type Actions,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { formatBytes, sizeArgument } from '../../lib/format';
import {
  Chips,
  databasesQuery,
  DetailPage,
  editCurrent,
  labelActions,
  openConfirm,
  openForm,
  projectPath,
  SizeField,
  StateBadge,
  type Closable,
} from '../shared';
import { KeyBrowser } from './KeyBrowser';

type View = Db['DatabaseView'];

const sizeText = ({ used_bytes, quota_bytes }: View) =>
  formatBytes(used_bytes) + (quota_bytes ? ` of ${formatBytes(quota_bytes)}` : '');

export function Databases() {
  const project = useProject();
  const query = useQuery({
    ...databasesQuery,
    select: (all) => all.filter((database) => (database.project ?? project) === project),
  });
  return (
    <Page
      title="Databases"
      description="Transactional key-value stores, for TiKV clients and over HTTPS."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="db.database.create"
          scope="root"
          onClick={() => openForm(DatabaseForm, { project })}
        >
          Create database
        </Button>
      }
    >
      <Table
        label="databases"
        query={query}
        rowKey={(database) => database.name}
        empty={{
          icon: Database,
          title: 'No databases',
          description: 'A cluster administrator creates databases for a project.',
        }}
        columns={[
          {
            header: 'Name',
            value: (database) => database.name,
            cell: ({ name }) => <Link to={projectPath(project, 'databases', name)}>{name}</Link>,
          },
          {
            header: 'State',
            value: (database) => database.state,
            cell: (database) => <StateBadge state={database.state} />,
          },
          { header: 'Owner', secondary: true, value: (database) => (database.project ? 'project' : 'cluster') },
          { header: 'Size', align: 'right', value: (database) => database.used_bytes, cell: sizeText },
          {
            header: 'Rate limit',
            align: 'right',
            secondary: true,
            cell: ({ quota_rps }) => (quota_rps ? `${quota_rps}/s` : null),
          },
          LABELS_COLUMN,
        ]}
        rowActions={(database) => [labelActions.database(database), ...databaseActions(project, database)]}
      />
    </Page>
  );
}

function databaseActions(project: string, database: View, onDeleted?: () => void): Actions {
  const { name } = database;
  const remove = () =>
    openConfirm({
      title: `Delete database ${name}`,
      submitLabel: 'Delete database',
      loses: [`All keys and values in ${name}`, 'Its client certificates'],
      typeToConfirm: name,
      cli: cli('db', 'delete', name),
      async onSubmit() {
        await db.DELETE('/v1/databases/{name}', { params: { path: { name } } });
        toast.success(`Deleted database ${name}`);
        onDeleted?.();
      },
    });
  return [
    {
      label: 'Edit quotas',
      permission: 'db.database.update',
      scope: 'root',
      run: () =>
        editCurrent(db.GET('/v1/databases/{name}', { params: { path: { name } } }), (detail) =>
          openForm(DatabaseForm, { project, detail }),
        ),
    },
    { label: 'Delete', permission: 'db.database.delete', scope: 'root', danger: true, run: remove },
  ];
}

export function DatabasePage() {
  const project = useProject();
  const name = useParam('database');
  const go = useGo();
  const parent = { label: 'Databases', to: projectPath(project, 'databases') };
  const query = useQuery({
    queryKey: ['databases', name],
    queryFn: () => unwrap(db.GET('/v1/databases/{name}', { params: { path: { name } } })),
  });
  return (
    <DetailPage
      title={name}
      parent={parent}
      query={query}
      badge={({ database }) => <StateBadge state={database.state} />}
      actions={({ database }) => databaseActions(project, database, () => go(parent.to))}
    >
      {(detail) => (
        <Tabs
          tabs={[
            { id: 'keys', label: 'Keys', content: <KeyBrowser database={detail.database} /> },
            { id: 'details', label: 'Details', content: <Details detail={detail} /> },
          ]}
        />
      )}
    </DetailPage>
  );
}

function Details({ detail: { database, pd, gc_life_time_s } }: { detail: Db['DatabaseDetail'] }) {
  return (
    <>
      <Card>
        <Properties
          items={[
            ['Owner', database.project ? `Project ${database.project}` : 'The cluster'],
            ['Size', sizeText(database)],
            ['Rate limit', database.quota_rps ? `${database.quota_rps} requests per second` : 'None'],
            ['Regions', database.regions],
            ['Keyspace ID', database.keyspace],
            ['Old versions are kept', gc_life_time_s ? `${gc_life_time_s} seconds` : 'As set for the cluster'],
            ['Placement drivers', <Chips items={pd} />],
          ]}
        />
      </Card>
      <Card
        title="Connect a TiKV client"
        description="This command creates a client certificate, whose key never leaves your machine."
      >
        <CodeBlock text={cli('db', 'credentials', database.name)} />
      </Card>
    </>
  );
}

function DatabaseForm({ project, detail, onClose }: { project: string; detail?: Db['DatabaseDetail'] } & Closable) {
  const existing = detail?.database;
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    bytes: existing?.quota_bytes ?? undefined,
    rps: existing?.quota_rps ?? undefined,
  });
  const { name } = values;
  const [bytes, rps] = [values.bytes || undefined, values.rps || undefined];
  const size = bytes && sizeArgument(bytes);
  return (
    <FormDialog
      title={existing ? `Quotas of ${name}` : 'Create database'}
      submitLabel={existing ? 'Save' : 'Create database'}
      onClose={onClose}
      cli={
        existing
          ? cli('db', 'set', name, flag('quota-bytes', size ?? 'none'), flag('quota-rps', rps ?? 'none'))
          : cli('db', 'create', name, flag('quota-bytes', size), flag('quota-rps', rps), flag('project', project))
      }
      terraform={terraform('hearth_database', name, {
        name,
        project: existing ? existing.project : project,
        gc_life_time_s: detail?.gc_life_time_s,
        quota_size: size,
        quota_rps: rps,
      })}
      onSubmit={() =>
        existing
          ? db.PATCH('/v1/databases/{name}', {
              params: { path: { name } },
              headers: ifMatch(detail),
              body: { quota_bytes: bytes ?? 0, quota_rps: rps ?? 0 },
            })
          : db.POST('/v1/databases', { body: { name, project, quota_bytes: bytes, quota_rps: rps } })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      <SizeField
        label="Size quota"
        placeholder="No limit"
        hint="When it is reached, writes that add data are refused."
        {...bind('bytes')}
      />
      <NumberField label="Rate limit" unit="requests per second" placeholder="No limit" {...bind('rps')} />
    </FormDialog>
  );
}
