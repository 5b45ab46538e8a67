import { useQuery } from '@tanstack/react-query';
import { CalendarClock } from 'lucide-react';
import { vmc, type Vmc } from '../../api/client';
import { Badge, Labels, LABELS_COLUMN, Table, Time, toast, type Actions } from '../../kit';
import { cli, flag } from '../../lib/command';
import {
  Chips,
  editCurrent,
  labelActions,
  Mono,
  openForm,
  openPrompt,
  schedulesQuery,
  StateBadge,
  Warnings,
} from '../shared';
import { describeRetention } from './retention';
import { ScheduleForm } from './ScheduleForm';

type Schedule = Vmc['BackupSchedule'];

export function Schedules({ project }: { project: string }) {
  const query = useQuery(schedulesQuery(project));
  return (
    <>
      <Warnings
        tone="danger"
        items={query.data?.flatMap(({ name, last_run }) =>
          last_run?.errors.map((error) => `schedule \`${name}\`: ${error}`),
        )}
      />
      <Table
        label="schedules"
        query={query}
        rowKey={(schedule) => schedule.name}
        empty={{
          icon: CalendarClock,
          title: 'No schedules',
          description: 'A schedule takes backups or snapshots regularly and deletes old ones.',
        }}
        columns={[
          { header: 'Name', value: (schedule) => schedule.name },
          { header: 'When (UTC)', secondary: true, cell: (schedule) => <Mono>{schedule.schedule}</Mono> },
          {
            header: 'Selection',
            secondary: true,
            cell: ({ selection }) =>
              selection.all ? (
                'All'
              ) : selection.databases ? (
                <Chips items={selection.databases.map((name) => `database ${name}`)} />
              ) : selection.vms?.length ? (
                <Chips items={selection.vms} />
              ) : (
                <Labels labels={selection.labels} />
              ),
          },
          {
            header: 'Target',
            secondary: true,
            value: (schedule) =>
              schedule.snapshot
                ? '(snapshots)'
                : [schedule.target, schedule.copy_target].filter(Boolean).join(', copy on '),
          },
          {
            header: 'Retention',
            secondary: true,
            cell: (schedule) => describeRetention(schedule.retention, schedule.keep_all_before),
          },
          {
            header: 'Last run',
            cell: ({ last_run: run }) => run && <RunSummary state={run.state} at={run.started_at} />,
          },
          {
            header: 'Next run',
            cell: (schedule) => (schedule.enabled ? <Time value={schedule.next_run_at} /> : <Badge>disabled</Badge>),
          },
          LABELS_COLUMN,
        ]}
        rowActions={(schedule) => [labelActions.schedule(project, schedule), ...scheduleActions(project, schedule)]}
      />
    </>
  );
}

function RunSummary({ state, at }: { state: string; at: string }) {
  return (
    <span className="row">
      <StateBadge state={state} busy={state === 'running'} />
      <Time value={at} />
    </span>
  );
}

function scheduleActions(project: string, schedule: Schedule): Actions {
  const { name, enabled } = schedule;
  const params = { path: { project, schedule: name } };
  const permission = 'vmc.backupschedule.set';
  return [
    {
      label: 'Edit',
      permission,
      run: () =>
        editCurrent(vmc.GET('/v1/projects/{project}/backup-schedules/{schedule}', { params }), (current) =>
          openForm(ScheduleForm, { project, existing: current }),
        ),
    },
    {
      label: 'Run now',
      permission,
      run: () =>
        vmc
          .POST('/v1/projects/{project}/backup-schedules/{schedule}/run', { params })
          .then(() => toast.success(`Started schedule ${name}`)),
    },
    {
      label: enabled ? 'Disable' : 'Enable',
      permission,
      run: () =>
        vmc.PATCH('/v1/projects/{project}/backup-schedules/{schedule}', { params, body: { enabled: !enabled } }),
    },
    {
      label: 'Delete',
      permission: 'vmc.backupschedule.delete',
      danger: true,
      separated: true,
      run: () =>
        openPrompt({
          title: `Delete schedule ${name}`,
          description: 'It will no longer run. The backups or snapshots that it took are kept.',
          submitLabel: 'Delete schedule',
          danger: true,
          cli: cli('backup', 'schedule', 'delete', name, flag('project', project)),
          onSubmit: () => vmc.DELETE('/v1/projects/{project}/backup-schedules/{schedule}', { params }),
        }),
    },
  ];
}
