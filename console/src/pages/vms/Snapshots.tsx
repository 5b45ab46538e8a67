import { Camera, Copy, History, Trash2 } from 'lucide-react';
import { vmc, type Vmc } from '../../api/client';
import {
  Badge,
  Button,
  ConfirmDialog,
  FormDialog,
  LABELS_COLUMN,
  NameField,
  openDialog,
  Section,
  Table,
  TextField,
  Time,
  useForm,
} from '../../kit';
import { flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { CloneDialog, useSnapshots, type VmDialogProps } from './dialogs';
import { about, command, track, type Vm } from './vm';
import { labelActions } from '../shared';

type Snapshot = Vmc['VmSnapshot'];

const TONES = { creating: 'info', ready: 'success', lost: 'danger', deleting: 'info' } as const;

const aboutSnapshot = (vm: Vm, { name }: Snapshot) => ({
  params: { path: { ...about(vm).params.path, snapshot: name } },
});

export function Snapshots({ vm }: { vm: Vm }) {
  return (
    <Section
      title="Snapshots"
      description="A snapshot is stored with the VM, so it is not a backup."
      actions={
        <Button
          icon={Camera}
          permission="vmc.snapshot.create"
          onClick={() => openDialog((close) => <CreateDialog vm={vm} onClose={close} />)}
        >
          Take snapshot
        </Button>
      }
    >
      <Table
        label="snapshots"
        query={useSnapshots(vm)}
        searchable={false}
        rowKey={({ name }) => name}
        columns={[
          { header: 'Name', value: ({ name }) => name },
          {
            header: 'State',
            cell: ({ state, state_reason }) => (
              <>
                <Badge tone={TONES[state]} dot>
                  {state}
                </Badge>{' '}
                <small>{state_reason}</small>
              </>
            ),
          },
          { header: 'Description', secondary: true, value: ({ description }) => description },
          { header: 'Consistency', secondary: true, cell: ({ consistent }) => (consistent ? 'File system' : 'Crash') },
          {
            header: 'Size',
            secondary: true,
            align: 'right',
            value: ({ size_bytes }) => size_bytes,
            cell: ({ size_bytes }) => formatBytes(size_bytes),
          },
          {
            header: 'Taken',
            value: ({ created_at }) => created_at,
            cell: ({ created_at }) => <Time value={created_at} />,
          },
          LABELS_COLUMN,
        ]}
        rowActions={(snapshot) => {
          const disabled = snapshot.state !== 'ready' && 'It is not ready';
          return [
            labelActions.snapshot(vm, snapshot),
            {
              label: 'Roll back',
              icon: History,
              permission: 'vmc.snapshot.rollback',
              disabled,
              run: () => confirmRollback(vm, snapshot),
            },
            {
              label: 'Clone',
              icon: Copy,
              permission: 'vmc.vm.create',
              disabled,
              run: () => openDialog((close) => <CloneDialog vm={vm} snapshot={snapshot.name} onClose={close} />),
            },
            {
              label: 'Delete',
              icon: Trash2,
              danger: true,
              permission: 'vmc.snapshot.delete',
              run: () => confirmDelete(vm, snapshot),
            },
          ];
        }}
        empty={{
          icon: Camera,
          title: 'No snapshots',
          description: 'Take one before a risky change, and roll back if it goes wrong.',
        }}
      />
    </Section>
  );
}

function CreateDialog({ vm, onClose }: VmDialogProps) {
  const { values, bind } = useForm(() => ({
    name: `snap-${new Date().toISOString().slice(0, 19).replace(/[-:]/g, '').replace('T', '-')}`,
    description: '',
  }));
  const body = { name: values.name, description: values.description || undefined };
  return (
    <FormDialog
      title={`Snapshot ${vm.name}`}
      description="It captures the disks, attached volumes and settings, but not the memory."
      submitLabel="Take snapshot"
      cli={command(vm, 'vm', 'snapshot', 'create', vm.name, body.name, flag('description', body.description))}
      onSubmit={() =>
        track(vm, `Snapshot ${vm.name}`, vmc.POST('/v1/projects/{project}/vms/{vm}/snapshots', { ...about(vm), body }))
      }
      onClose={onClose}
    >
      <NameField {...bind('name')} />
      <TextField label="Description" {...bind('description')} />
    </FormDialog>
  );
}

function confirmRollback(vm: Vm, snapshot: Snapshot) {
  const disks = ['the root disk', ...snapshot.volumes].join(', ');
  openDialog((close) => (
    <ConfirmDialog
      title={`Roll ${vm.name} back to ${snapshot.name}?`}
      description="A running VM is powered off and started again. Later snapshots are kept."
      loses={[
        `Everything written to ${disks} since ${new Date(snapshot.created_at).toLocaleString()}`,
        "Changes to the VM's size and settings since then",
      ]}
      submitLabel="Roll back"
      cli={command(vm, 'vm', 'snapshot', 'rollback', vm.name, snapshot.name)}
      onSubmit={() =>
        track(
          vm,
          `Roll back ${vm.name}`,
          vmc.POST('/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}/rollback', aboutSnapshot(vm, snapshot)),
        )
      }
      onClose={close}
    />
  ));
}

function confirmDelete(vm: Vm, snapshot: Snapshot) {
  openDialog((close) => (
    <ConfirmDialog
      title={`Delete snapshot ${snapshot.name}?`}
      description="The VM, its other snapshots and its clones are not affected."
      loses={[`The state of ${vm.name} as of ${new Date(snapshot.created_at).toLocaleString()}`]}
      submitLabel="Delete snapshot"
      cli={command(vm, 'vm', 'snapshot', 'delete', vm.name, snapshot.name)}
      onSubmit={() =>
        track(
          vm,
          `Delete snapshot ${snapshot.name}`,
          vmc.DELETE('/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}', aboutSnapshot(vm, snapshot)),
        )
      }
      onClose={close}
    />
  ));
}
