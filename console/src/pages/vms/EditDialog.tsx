import { vmc, type Vmc } from '../../api/client';
import { ifMatch } from '../../api/versions';
import {
  Advanced,
  Checkbox,
  FieldRow,
  FormDialog,
  LabelsField,
  NameField,
  NumberField,
  SelectField,
  TextArea,
  useForm,
  useGo,
  useParam,
} from '../../kit';
import { flag } from '../../lib/command';
import { GIB, MIB } from '../../lib/format';
import { labelChanges, useSettings } from '../shared';
import type { VmDialogProps } from './dialogs';
import { STARTUP } from './settings';
import { about, command, track, vmPage } from './vm';
import { changedVmBlock, HA_HINT, optionalSize, RESTART_POLICIES, sshKeyLines, wholeMib } from './vmForm';

const ifChanged = <T,>(next: T, old: T) => (next === old ? undefined : next);

export function EditDialog({ vm, onClose }: VmDialogProps) {
  const go = useGo();
  const isOnItsPage = !!useParam('vm');
  const initial = {
    name: vm.name,
    vcpus: vm.vcpus as number | undefined,
    memory: (vm.memory_bytes / MIB) as number | undefined,
    disk: Number((vm.disk_bytes / GIB).toFixed(3)) as number | undefined,
    labels: Object.entries(vm.labels ?? {}),
    restart: vm.restart ?? 'on-failure',
    ha: !!vm.ha,
    protect: !!vm.settings?.deletion_protection,
    description: vm.description ?? '',
    sshKeys: '',
    userData: '',
    newGenerationId: false,
  };
  const { values, bind } = useForm(initial);
  const startup = useSettings(STARTUP, vm.settings ?? {});

  const placement = useSettings<Vmc['VmUpdate']>(
    {
      groups: { label: 'Placement groups', kind: 'list', narrow: true, flag: 'group', clear: '--clear-groups' },
      node_selector: {
        label: 'Node labels',
        kind: 'pairs',
        narrow: true,
        flag: 'node-label',
        clear: '--clear-node-labels',
      },
    },
    { groups: vm.groups, node_selector: vm.node_selector },
  );
  const { labels, patch: labelPatch, flags: labelFlags } = labelChanges(vm.labels ?? {}, values.labels);
  const protect = ifChanged(values.protect, initial.protect);

  const memory = ifChanged(values.memory, initial.memory);
  const disk = ifChanged(values.disk, initial.disk);
  const keys = sshKeyLines(values.sshKeys);
  const settings = { deletion_protection: protect, ...startup.changes };
  const body = {
    description: ifChanged(values.description, initial.description),
    name: ifChanged(values.name, vm.name),
    vcpus: ifChanged(values.vcpus, vm.vcpus),
    memory_bytes: memory && memory * MIB,
    disk_bytes: disk && wholeMib(disk * GIB),
    restart: ifChanged(values.restart, initial.restart),
    ha: ifChanged(values.ha, initial.ha),
    labels: labelPatch,
    ...placement.changes,
    settings: Object.values(settings).some((value) => value !== undefined) ? settings : undefined,
    ssh_keys: keys.length > 0 ? keys : undefined,
    user_data: values.userData || undefined,
    new_generation_id: values.newGenerationId || undefined,
  };

  async function submit() {
    await track(
      vm,
      `Update ${vm.name}`,
      vmc.PATCH('/v1/projects/{project}/vms/{vm}', {
        ...about(vm),
        headers: ifMatch(vm),
        body: body as Vmc['VmUpdate'],
      }),
    );
    if (body.name && isOnItsPage) go(vmPage({ ...vm, name: body.name }));
  }
  return (
    <FormDialog
      title={`Edit ${vm.name}`}
      description="What a running guest cannot take at once is applied at its next reboot."
      submitLabel="Save"
      disabled={Object.values(body).every((value) => value === undefined)}
      cli={command(
        vm,
        ['vm', 'update', vm.name],
        flag('name', body.name),
        flag('cpus', body.vcpus),
        flag('memory', optionalSize(body.memory_bytes)),
        flag('disk', optionalSize(body.disk_bytes)),
        labelFlags,
        placement.changeFlags,
        flag('restart', body.restart),
        body.ha !== undefined && `--ha=${body.ha}`,
        protect !== undefined && `--deletion-protection=${protect}`,
        body.description !== undefined && `--description=${body.description}`,
        startup.changeFlags,
        flag('ssh-key', body.ssh_keys && 'ssh-keys.pub'),
        flag('user-data', body.user_data && 'user-data.yaml'),
        flag('new-generation-id', body.new_generation_id),
      )}
      // A new generation ID is an action, which no attribute can stand for.
      terraform={
        body.new_generation_id ? undefined : changedVmBlock(vm, { ...body, labels } as Partial<Vmc['VmCreate']>)
      }
      onSubmit={submit}
      onClose={onClose}
    >
      <NameField {...bind('name')} hint="The DNS record and the host name follow it." />
      <FieldRow>
        <NumberField label="vCPUs" required min={1} max={64} {...bind('vcpus')} />
        <NumberField label="Memory" unit="MiB" required min={64} {...bind('memory')} />
        <NumberField label="Root disk" unit="GiB" required min={initial.disk} step="any" {...bind('disk')} />
      </FieldRow>
      <LabelsField label="Labels" {...bind('labels')} />
      <TextArea label="Notes" rows={2} {...bind('description')} />
      <Checkbox label="High availability" hint={HA_HINT} {...bind('ha')} />
      <Checkbox label="Deletion protection" {...bind('protect')} />
      <Advanced>
        <SelectField label="Restart policy" options={RESTART_POLICIES} {...bind('restart')} />
        {startup.fields}
        {placement.fields}
        {(vm.hypervisor ?? 'kvm') === 'kvm' && (
          <Checkbox
            label="New generation ID"
            hint="At its next start, the guest learns that its disks have gone back in time."
            {...bind('newGenerationId')}
          />
        )}
        {!vm.container && (
          <>
            <TextArea
              label="New SSH keys"
              hint="One per line. They replace the VM's keys; leave it empty to keep them."
              {...bind('sshKeys')}
            />
            <TextArea
              label="New user data"
              hint="cloud-init runs again at the next boot. Leave it empty to keep the current data."
              {...bind('userData')}
            />
          </>
        )}
      </Advanced>
    </FormDialog>
  );
}
