import { useQuery } from '@tanstack/react-query';
import { Copy } from 'lucide-react';
import { unwrap, vmc } from '../../api/client';
import { changedMeanwhile } from '../../api/errors';
import { ifMatch } from '../../api/versions';
import { Badge, Button, FormDialog, Notice, NumberField, Section, Table, Time, useForm } from '../../kit';
import { flag, terraform } from '../../lib/command';
import { formatBytes, plural } from '../../lib/format';
import { editCurrent, NameSelect, nodesQuery, openConfirm, openForm, Warnings } from '../shared';
import type { VmDialogProps } from './dialogs';
import { about, command, track, type Vm } from './vm';

const permission = 'vmc.vm.update';

export function Replication({ vm }: { vm: Vm }) {
  const { replication, name } = vm;
  const failover = replication?.last_failover;
  const failOver = () =>
    openConfirm({
      title: `Fail ${name} over to ${replication?.node}`,
      submitLabel: 'Fail over',
      loses: [`What was written after the last run, which stays only on ${vm.node}. Switch that node off first`],
      typeToConfirm: name,
      cli: command(vm, 'vm', 'replication', 'failover', name),
      onSubmit: () =>
        track(vm, `Fail ${name} over`, vmc.POST('/v1/projects/{project}/vms/{vm}/replication/failover', about(vm))),
    });
  const edit = () =>
    replication
      ? editCurrent(vmc.GET('/v1/projects/{project}/vms/{vm}/replication', about(vm)), (current) =>
          openForm(ReplicationDialog, { vm: { ...vm, replication: current } }),
        )
      : openForm(ReplicationDialog, { vm });
  const remove = () =>
    openConfirm({
      title: `Stop replicating ${name}`,
      submitLabel: 'Delete replica',
      loses: [
        `The replica on ${replication?.node}`,
        ...(vm.ha ? ['High availability, if the VM has local disks'] : []),
      ],
      cli: command(vm, 'vm', 'replication', 'delete', name),
      onSubmit: () =>
        track(vm, `Stop replicating ${name}`, vmc.DELETE('/v1/projects/{project}/vms/{vm}/replication', about(vm))),
    });
  return (
    <Section
      title="Replication"
      actions={
        <Button icon={Copy} permission={permission} onClick={edit}>
          {replication ? 'Change replication' : 'Set up replication'}
        </Button>
      }
    >
      <Warnings items={[replication?.error]} />
      {failover && (
        <Notice title={`Failed over from ${failover.from}`}>
          <p>
            <Time value={failover.at} />, to a replica that was {plural(failover.replica_age_s, 'second')} old.
          </p>
        </Notice>
      )}
      <Table
        label="replicas"
        rows={replication ? [replication] : []}
        searchable={false}
        rowKey={({ node }) => `replica on ${node}`}
        empty={{ icon: Copy, title: 'Its local disks are not replicated' }}
        columns={[
          { header: 'Node', cell: ({ node }) => node },
          {
            header: 'State',
            cell: ({ lagging, ready }) =>
              lagging ? (
                <Badge tone="warning">lagging</Badge>
              ) : ready ? (
                <Badge tone="success">ready</Badge>
              ) : (
                <Badge>copying</Badge>
              ),
          },
          { header: 'Every', secondary: true, cell: ({ interval_s }) => plural(Math.round(interval_s / 60), 'minute') },
          { header: 'Last run', cell: ({ last_run }) => last_run && <Time value={last_run.taken_at} /> },
          {
            header: 'Transferred',
            secondary: true,
            cell: ({ last_run }) =>
              last_run && `${formatBytes(last_run.transferred_bytes)} in ${(last_run.duration_ms / 1000).toFixed(1)} s`,
          },
        ]}
        rowActions={({ last_run }) => [
          {
            label: 'Run now',
            permission,
            run: () =>
              track(
                vm,
                `Request a replication of ${name}`,
                vmc.POST('/v1/projects/{project}/vms/{vm}/replication/run', about(vm)),
              ),
          },
          {
            label: 'Fail over',
            permission,
            disabled: !last_run && 'The first run has not finished',
            danger: true,
            run: failOver,
          },
          { label: 'Delete', permission, danger: true, run: remove },
        ]}
      />
    </Section>
  );
}

function ReplicationDialog({ vm, onClose }: VmDialogProps) {
  const nodes = useQuery(nodesQuery);
  const { values, bind } = useForm({
    node: vm.replication?.node ?? '',
    minutes: ((vm.replication?.interval_s ?? 900) / 60) as number | undefined,
  });
  const { minutes = 15 } = values;
  const body = { node: values.node || undefined, interval_s: Math.round(minutes * 60) };
  return (
    <FormDialog
      title={`Replicate ${vm.name}`}
      description="With high availability, the VM restarts from its replica when its node fails."
      submitLabel="Save"
      onClose={onClose}
      cli={command(
        vm,
        'vm',
        'replication',
        'set',
        vm.name,
        flag('to', body.node),
        flag('every', Number.isInteger(minutes) ? `${minutes}m` : `${body.interval_s}s`),
      )}
      terraform={terraform('hearth_vm_replication', vm.name, { project: vm.project, vm: vm.name, ...body })}
      onSubmit={async () => {
        if (!vm.replication && (await unwrap(vmc.GET('/v1/projects/{project}/vms/{vm}', about(vm)))).replication)
          throw changedMeanwhile();
        await track(
          vm,
          `Replicate ${vm.name}`,
          vmc.PUT('/v1/projects/{project}/vms/{vm}/replication', {
            ...about(vm),
            headers: ifMatch(vm.replication ?? undefined),
            body,
          }),
        );
      }}
    >
      <NameSelect
        label="Target node"
        optional="Automatic"
        query={{ ...nodes, data: nodes.data?.filter(({ name }) => name !== vm.node) }}
        {...bind('node')}
      />
      <NumberField label="Interval in minutes" required min={1} max={10080} step="any" {...bind('minutes')} />
    </FormDialog>
  );
}
