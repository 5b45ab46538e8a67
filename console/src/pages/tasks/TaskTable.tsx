import { ListChecks } from 'lucide-react';
import type { ReactNode } from 'react';
import { vmc, type Vmc } from '../../api/client';
import { isActive } from '../../api/operations';
import { Badge, Button, Copyable, Message, Meter, None, Properties, Table, Time, type QueryState } from '../../kit';
import { capitalize } from '../../lib/format';
import { useSubjectName } from '../identity/SubjectField';
import { openDetails, openPrompt, TextButton, Warnings } from '../shared';

type Operation = Vmc['Operation'];
/** A project may itself be named `cluster`, so the list that an operation came from is recorded. */
export type Task = Operation & { ofCluster?: boolean };

const TONES = { pending: 'neutral', running: 'info', done: 'success', failed: 'danger' } as const;
const actionOf = ({ kind }: Task) =>
  capitalize(kind.replaceAll('_', ' ').replace(/\b(vm|nic)\b/, (word) => word.toUpperCase()));
const targetOf = ({ volume, vm }: Task) => volume ?? vm;

function duration({ created_at, ended_at }: Task) {
  return ended_at && `${((Date.parse(ended_at) - Date.parse(created_at)) / 1000).toFixed(1)} s`;
}

function Progress({ task }: { task: Task }) {
  const { error, detail, steps } = task;
  const percent = isActive(task) && !error && /(\d+) ?%/.exec(detail ?? '')?.[1];
  if (percent)
    return (
      <Meter
        progress
        label={steps.at(-1)?.name ?? 'Progress'}
        value={Number(percent)}
        max={100}
        text={detail ?? undefined}
      />
    );
  const text = error ?? detail ?? (isActive(task) && steps.at(-1)?.name);
  return text ? <Message text={text} /> : <None />;
}

const showSteps = (task: Task) =>
  openDetails(
    `${actionOf(task)}: ${targetOf(task)}`,
    <>
      <Warnings tone="danger" items={[task.error]} />
      <Properties
        items={[
          ['Requested', new Date(task.created_at).toLocaleString()],
          [
            'Steps',
            task.steps.map(({ at, name }, index) => (
              <div key={index}>
                <span className="muted">{new Date(at).toLocaleTimeString()}</span> {name}
              </div>
            )),
          ],
          ['Detail', task.detail],
          ['ID', <Copyable text={task.id} />],
        ]}
      />
    </>,
  );

function cancel(task: Task) {
  const { project, id: operation } = task;
  openPrompt({
    title: 'Cancel this task?',
    description: `${actionOf(task)}: ${targetOf(task)}. It fails as soon as its work has stopped.`,
    submitLabel: 'Cancel task',
    danger: true,
    onSubmit: () =>
      task.ofCluster
        ? vmc.POST('/v1/operations/{operation}/cancel', { params: { path: { operation } } })
        : vmc.POST('/v1/projects/{project}/operations/{operation}/cancel', {
            params: { path: { project, operation } },
          }),
  });
}

export function TaskTable({
  query,
  toolbar,
  withProject,
}: {
  query: QueryState<Task[]>;
  toolbar?: ReactNode;
  withProject?: boolean;
}) {
  const subjectName = useSubjectName();
  return (
    <Table
      label="tasks"
      query={query}
      toolbar={toolbar}
      rowKey={(task) => task.id}
      columns={[
        {
          header: 'Task',
          filter: true,
          value: actionOf,
          cell: (task) => <TextButton onClick={() => showSteps(task)}>{actionOf(task)}</TextButton>,
        },
        {
          header: 'Target',
          value: (task) => (withProject && !task.ofCluster ? `${task.project}/` : '') + targetOf(task),
        },
        {
          header: 'State',
          filter: true,
          value: (task) => task.state,
          cell: (task) => (
            <span className="row">
              <Badge tone={TONES[task.state]} dot>
                {task.state}
              </Badge>
              {task.cancellable && (
                <Button small onClick={() => cancel(task)}>
                  Cancel
                </Button>
              )}
            </span>
          ),
        },
        { header: 'Progress', secondary: true, width: '28%', cell: (task) => <Progress task={task} /> },
        { header: 'User', secondary: true, value: (task) => subjectName(task.who) },
        { header: 'Duration', secondary: true, align: 'right', cell: duration },
        {
          header: 'Started',
          secondary: true,
          value: (task) => task.created_at,
          cell: (task) => <Time value={task.created_at} />,
        },
      ]}
      empty={{
        icon: ListChecks,
        title: 'No recent tasks',
        description: 'Tasks are kept for a week, also those of deleted VMs.',
      }}
    />
  );
}
