import { useQuery } from '@tanstack/react-query';
import { Bell, BellOff, Plus } from 'lucide-react';
import { monitor, unwrap, type Monitor } from '../../api/client';
import { Badge, Button, Page, Section, Table, Time, toast, type Actions } from '../../kit';
import { cli } from '../../lib/command';
import { Mono, Warnings, openConfirm, openForm } from '../shared';
import { SilenceForm } from './SilenceForm';
import { TargetForm } from './TargetForm';

const permission = 'cluster.notification.set';

export function Notifications() {
  const query = useQuery({
    queryKey: ['notification-targets'],
    queryFn: async () => (await unwrap(monitor.GET('/v1/notification-targets'))).targets,
  });
  return (
    <Page
      title="Notifications"
      description="Who hears of health findings, failed jobs and HA restarts."
      actions={
        <Button variant="primary" icon={Plus} permission={permission} onClick={() => openForm(TargetForm, {})}>
          Add target
        </Button>
      }
    >
      <Warnings
        items={query.data?.map(({ name, enabled, error }) =>
          enabled && error ? `cannot notify \`${name}\`: ${error}` : null,
        )}
      />
      <Table
        label="targets"
        query={query}
        rowKey={(target) => target.name}
        empty={{
          icon: Bell,
          title: 'Nobody is notified',
          description: 'Add a mail address, a webhook or a heartbeat URL.',
        }}
        columns={[
          { header: 'Name', value: (target) => target.name },
          { header: 'Kind', value: (target) => target.kind },
          { header: 'Destination', secondary: true, cell: (target) => <Mono>{target.destination}</Mono> },
          {
            header: 'State',
            cell: ({ enabled, error }) =>
              enabled ? (
                <Badge dot tone={error ? 'danger' : 'success'}>
                  {error ? 'failing' : 'enabled'}
                </Badge>
              ) : (
                <Badge dot>disabled</Badge>
              ),
          },
          { header: 'Last delivery', secondary: true, cell: (target) => <Time value={target.delivered_at} /> },
        ]}
        rowActions={targetActions}
      />
      <Silences />
    </Page>
  );
}

function targetActions(target: Monitor['NotificationTarget']): Actions {
  const { name } = target;
  const params = { path: { target: name } };
  async function test() {
    await monitor.POST('/v1/notification-targets/{target}/test', { params });
    toast.success(`Sent a test notification to ${name}`);
  }
  const remove = () =>
    openConfirm({
      title: `Delete target ${name}`,
      description: `${target.destination} gets no more notifications.`,
      submitLabel: 'Delete target',
      loses: ['Its settings and stored secrets.'],
      cli: cli('notification', 'target', 'delete', name),
      onSubmit: () => monitor.DELETE('/v1/notification-targets/{target}', { params }),
    });
  return [
    { label: 'Send test', permission, run: test },
    { label: 'Edit', permission, run: () => editCurrent(monitor.GET('/v1/notification-targets/{target}', { params }), (current) => openForm(TargetForm, { target: current })) },
    { label: 'Delete', permission, danger: true, separated: true, run: remove },
  ];
}

function Silences() {
  const query = useQuery({
    queryKey: ['silences'],
    queryFn: async () => (await unwrap(monitor.GET('/v1/silences'))).silences,
  });
  const end = (silence: string) =>
    openConfirm({
      title: 'End silence',
      description: 'The findings that it has held back are sent.',
      submitLabel: 'End silence',
      loses: ['The silence and its comment.'],
      cli: cli('notification', 'silence', 'delete', silence),
      onSubmit: () => monitor.DELETE('/v1/silences/{silence}', { params: { path: { silence } } }),
    });
  return (
    <Section
      title="Silences"
      actions={
        <Button icon={BellOff} permission={permission} onClick={() => openForm(SilenceForm, {})}>
          Add silence
        </Button>
      }
    >
      <Table
        label="silences"
        query={query}
        rowKey={(silence) => silence.id}
        empty={{
          icon: BellOff,
          title: 'No silences',
          description: 'A silence holds notifications back during maintenance.',
        }}
        columns={[
          { header: 'Check', value: (silence) => silence.check ?? 'Any' },
          { header: 'Node', value: (silence) => silence.node ?? 'Any' },
          { header: 'Project', secondary: true, value: (silence) => silence.project ?? 'Any' },
          { header: 'Ends', cell: (silence) => <Time value={silence.ends_at} /> },
          { header: 'Created by', secondary: true, value: (silence) => silence.created_by },
          { header: 'Comment', secondary: true, value: (silence) => silence.comment },
        ]}
        rowActions={(silence) => [
          { label: 'Edit', permission, run: () => editCurrent(monitor.GET('/v1/silences/{silence}', { params: { path: { silence: silence.id } } }), (current) => openForm(SilenceForm, { silence: current })) },
          { label: 'End', permission, run: () => end(silence.id) },
        ]}
      />
    </Section>
  );
}
