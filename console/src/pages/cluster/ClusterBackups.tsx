import { useQuery } from '@tanstack/react-query';
import { DatabaseBackup, Plus } from 'lucide-react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import { changedMeanwhile } from '../../api/errors';
import { unlessMissing } from '../../api/versions';
import {
  ActionButton,
  Badge,
  Button,
  Card,
  Checkbox,
  FieldRow,
  FormDialog,
  Loaded,
  Menu,
  Message,
  Notice,
  Page,
  Properties,
  Section,
  SelectField,
  Table,
  TextField,
  Time,
  useForm,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { NoTarget } from '../backups/Backups';
import { RestoreBackup, TargetSelect } from '../backups/forms';
import {
  DEFAULT_RETENTION,
  RESTORE_WARNING,
  RetentionField,
  WhenField,
  describeRetention,
  retentionFlags,
} from '../backups/retention';
import {
  Chips,
  Mono,
  StateBadge,
  TextButton,
  Warnings,
  openConfirm,
  openDetails,
  openForm,
  openPrompt,
  targetsQuery,
  type Closable,
} from '../shared';

type Backup = Vmc['ClusterBackup'];
type Status = Vmc['ClusterBackupStatus'];

const DISKS = {
  label: 'Include all VM disks and volumes',
  hint: 'The cluster’s state, keys, databases, audit log and images are always included.',
};

export function ClusterBackups() {
  const status = useQuery({
    queryKey: ['cluster-backup-status'],
    queryFn: () => unwrap(vmc.GET('/v1/cluster/backup-status')),
    refetchInterval: ({ state }) => (state.data?.runs[0]?.state === 'running' ? 1500 : 10_000),
  });
  const last = status.data?.runs[0];
  // Listing reads the repositories, so it is repeated only when a run starts or ends.
  const { data, error, refetch } = useQuery({
    queryKey: ['cluster-backups', last?.id, last?.state],
    queryFn: () => unwrap(vmc.GET('/v1/cluster/backups', { params: { query: { limit: 1000 } } })),
    placeholderData: (previous) => previous,
    refetchInterval: false,
  });
  const hasNoTarget = useQuery(targetsQuery()).data?.length === 0;
  return (
    <Page
      title="Cluster backups"
      description="Everything that is needed to rebuild the cluster on an empty machine."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="cluster.backup.create"
          onClick={() => openForm(BackUpNow, {})}
        >
          Back up now
        </Button>
      }
    >
      {hasNoTarget && <NoTarget />}
      <RestoreStatus />
      <Loaded query={status}>{(loaded) => <Summary status={loaded} />}</Loaded>
      <Section title="Backups">
        <Warnings items={data?.warnings} />
        <Table
          label="cluster backups"
          query={{ data: data?.items.toSorted((a, b) => b.created_at.localeCompare(a.created_at)), error, refetch }}
          rowKey={(backup) => backup.id}
          empty={{ icon: DatabaseBackup, title: 'The cluster has no backup' }}
          columns={[
            {
              header: 'Taken',
              value: (backup) => backup.created_at,
              cell: (backup) => (
                <TextButton onClick={() => showBackup(backup)}>
                  {new Date(backup.created_at).toLocaleString()}
                </TextButton>
              ),
            },
            { header: 'State', value: (backup) => backup.state, cell: (backup) => <StateBadge state={backup.state} /> },
            { header: 'VM disks', secondary: true, value: (backup) => (backup.disks ? 'included' : 'no') },
            { header: 'Target', secondary: true, value: (backup) => backup.target },
            {
              header: 'Size',
              secondary: true,
              align: 'right',
              value: (backup) => backup.stored_bytes,
              cell: (backup) => formatBytes(backup.stored_bytes),
            },
            {
              header: 'Description',
              secondary: true,
              value: (backup) => backup.description || (backup.scheduled ? 'Scheduled' : ''),
            },
          ]}
          rowActions={backupActions}
        />
      </Section>
    </Page>
  );
}

/** What is missing on a cluster that was restored from a backup. */
function RestoreStatus() {
  const { data } = useQuery({
    queryKey: ['cluster-restore'],
    queryFn: async () => (await unlessMissing(unwrap(vmc.GET('/v1/cluster/restore')))) ?? null,
  });
  const open = [
    ...(data?.pending ?? []).map(({ name, error }) => `${name}: ${error ?? 'still being restored'}`),
    ...(data?.not_restored ?? []),
  ];
  return (
    open.length > 0 && (
      <Notice tone="warning" title="Not everything has been restored">
        <ul>
          {open.map((text) => (
            <li key={text}>
              <Message text={text} />
            </li>
          ))}
        </ul>
      </Notice>
    )
  );
}

function Summary({ status }: { status: Status }) {
  const { runs, schedule, overdue, last_success_at, next_run_at, keep_all_before } = status;
  const [last] = runs;
  const permission = 'cluster.backup.set';
  const removeSchedule = () =>
    openPrompt({
      title: 'Delete the schedule',
      description: 'The cluster will no longer be backed up. Existing backups are kept.',
      submitLabel: 'Delete schedule',
      danger: true,
      cli: cli('cluster', 'backup', 'schedule', 'delete'),
      onSubmit: () => vmc.DELETE('/v1/cluster/backup-schedule'),
    });
  const cancel = {
    label: 'Cancel',
    permission: 'cluster.backup.create',
    run: () => vmc.DELETE('/v1/cluster/backup-run'),
  };
  return (
    <>
      {last?.state === 'running' && (
        <Notice
          title={last.kind === 'verify' ? 'Verifying a backup' : 'Backing up the cluster'}
          action={<ActionButton small action={cancel} />}
        >
          <p role="status">
            <Message text={last.step} />
          </p>
        </Notice>
      )}
      <Warnings
        tone={last?.state === 'failed' ? 'danger' : 'warning'}
        items={[last?.error && `the last run ${last.state === 'failed' ? 'failed' : 'was incomplete'}: ${last.error}`]}
      />
      <Card
        title="Schedule"
        actions={
          <>
            <Button
              permission={permission}
              onClick={() => openForm(SetSchedule, { existing: schedule ?? undefined, isRestored: !!keep_all_before })}
            >
              {schedule ? 'Edit schedule' : 'Set schedule'}
            </Button>
            <Menu
              label="More schedule actions"
              actions={[schedule && { label: 'Delete schedule', permission, danger: true, run: removeSchedule }]}
            />
          </>
        }
      >
        <Properties
          items={[
            ['When (UTC)', schedule ? <Mono>{schedule.schedule}</Mono> : 'Not scheduled'],
            schedule && ['Retention', describeRetention(schedule.retention, keep_all_before)],
            schedule && ['Next run', <Time value={next_run_at} />],
            [
              'Last complete backup',
              <span className="row">
                <Time value={last_success_at} />
                {overdue && <Badge tone="danger">overdue</Badge>}
              </span>,
            ],
          ]}
        />
      </Card>
    </>
  );
}

function showBackup(backup: Backup) {
  openDetails(
    'Cluster backup',
    <>
      <Warnings items={backup.omitted.map((what) => `omitted: ${what}`)} />
      <Properties
        items={[
          ['Taken', new Date(backup.created_at).toLocaleString()],
          ['Verified', <Time value={backup.verified_at} />],
          ['Control-plane nodes', <Chips items={backup.nodes} />],
          ['Databases', <Chips items={backup.databases} />],
          ['ID', <Mono>{backup.id}</Mono>],
        ]}
      />
      <p className="muted">
        To restore it, run <code>{cli('cluster', 'restore', backup.id)}</code> on an empty machine, with the location
        and the passphrase of the target {backup.target}.
      </p>
    </>,
  );
}

function ChooseVm({ id, vms, onClose }: { id: string; vms: string[] } & Closable) {
  const { values, bind } = useForm({ vm: vms[0] ?? '' });
  const [project = ''] = values.vm.split('/');
  const query = { from_vm: values.vm };
  async function next() {
    const backup = await unwrap(
      vmc.GET('/v1/projects/{project}/backups/{backup}', { params: { path: { project, backup: id }, query } }),
    );
    openForm(RestoreBackup, { project, backup: { ...backup, ...query } });
  }
  return (
    <FormDialog
      title="Restore one VM"
      submitLabel="Continue"
      onClose={onClose}
      cli={cli('backup', 'show', id, flag('from-vm', values.vm))}
      onSubmit={next}
    >
      <SelectField label="VM" required options={vms} {...bind('vm')} />
    </FormDialog>
  );
}

function backupActions({ id, created_at, vms }: Backup): Actions {
  const params = { path: { backup: id } };
  const remove = () =>
    openConfirm({
      title: 'Delete cluster backup',
      submitLabel: 'Delete backup',
      loses: [`The backup of the whole cluster from ${new Date(created_at).toLocaleString()}`],
      cli: cli('cluster', 'backup', 'delete', id),
      onSubmit: () => vmc.DELETE('/v1/cluster/backups/{backup}', { params }),
    });
  return [
    vms && { label: 'Restore one VM', permission: 'cluster.backup.create', run: () => openForm(ChooseVm, { id, vms }) },
    {
      label: 'Verify',
      permission: 'cluster.backup.create',
      run: () => vmc.POST('/v1/cluster/backups/{backup}/verify', { params }),
    },
    { label: 'Delete', permission: 'cluster.backup.delete', danger: true, run: remove },
  ];
}

function BackUpNow({ onClose }: Closable) {
  const { values, bind } = useForm({ target: '', description: '', disks: false });
  const { target, description, disks } = values;
  return (
    <FormDialog
      title="Back up the cluster"
      submitLabel="Back up"
      onClose={onClose}
      cli={cli(
        'cluster',
        'backup',
        'create',
        flag('target', target),
        flag('description', description),
        flag('disks', disks),
      )}
      onSubmit={() => vmc.POST('/v1/cluster/backups', { body: { ...values, target: target || undefined } })}
    >
      <TargetSelect {...bind('target')} />
      <TextField label="Description" {...bind('description')} />
      <Checkbox {...DISKS} {...bind('disks')} />
    </FormDialog>
  );
}

function SetSchedule({
  existing,
  isRestored,
  onClose,
}: { existing?: Vmc['ClusterBackupSchedule']; isRestored?: boolean } & Closable) {
  const { values, bind } = useForm({
    schedule: existing?.schedule ?? 'daily 02:30',
    target: existing?.target ?? '',
    disks: existing?.disks ?? false,
    retention: existing ? (existing.retention ?? {}) : DEFAULT_RETENTION,
  });
  const { schedule, target, disks, retention } = values;
  return (
    <FormDialog
      title="Schedule cluster backups"
      submitLabel="Save"
      onClose={onClose}
      cli={cli(
        'cluster',
        'backup',
        'schedule',
        'set',
        flag('schedule', schedule),
        flag('target', target),
        flag('disks', disks),
        retentionFlags(retention),
      )}
      onSubmit={async () => {
        // The schedule has no ETag of its own.
        const now = (await unwrap(vmc.GET('/v1/cluster/backup-status'))).schedule ?? undefined;
        if (JSON.stringify(now) !== JSON.stringify(existing)) throw changedMeanwhile();
        await vmc.PUT('/v1/cluster/backup-schedule', { body: { ...values, target: target || undefined } });
      }}
    >
      <FieldRow>
        <WhenField {...bind('schedule')} />
        <TargetSelect {...bind('target')} />
      </FieldRow>
      {isRestored && <Notice tone="warning">{RESTORE_WARNING}</Notice>}
      <RetentionField {...bind('retention')} />
      <Checkbox {...DISKS} {...bind('disks')} />
    </FormDialog>
  );
}
