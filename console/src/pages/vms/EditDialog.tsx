import { vmc, type Vmc } from '../../api/client';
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
  TextField,
  useForm,
  useGo,
  useParam,
} from '../../kit';
import { flag, terraform } from '../../lib/command';
import { GIB, MIB, sizeArgument } from '../../lib/format';
import { HA_HINT, RESTART_POLICIES, sshKeyLines, wholeMib } from './vmForm';
import type { VmDialogProps } from './dialogs';
import { about, command, track, vmPage } from './vm';

const ifChanged = <T,>(next: T, old: T) => (next === old ? undefined : next);
const orDefault = (value?: number | null) => (value === null ? 'default' : value?.toString());
const size = (bytes?: number | null) => (bytes ? sizeArgument(bytes) : undefined);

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
    cpuModel: vm.settings?.cpu_model ?? '',
    startOrder: vm.settings?.start_order ?? undefined,
    startDelay: vm.settings?.start_delay_s ?? undefined,
    shutdownTimeout: vm.settings?.shutdown_timeout_s ?? undefined,
    sshKeys: '',
    userData: '',
  };
  const { values, bind } = useForm(initial);

  // Only what changed is sent, so that concurrent changes to other fields are kept.
  const labels = Object.fromEntries(values.labels.map(([key, value]) => [key.toLowerCase(), value]));
  const setLabels = Object.entries(labels).filter(([key, value]) => vm.labels?.[key] !== value);
  const removedLabels = initial.labels.map(([key]) => key).filter((key) => !Object.hasOwn(labels, key));
  const protect = ifChanged(values.protect, initial.protect);
  const cpuModel = ifChanged(values.cpuModel, initial.cpuModel);
  const memory = ifChanged(values.memory, initial.memory);
  const disk = ifChanged(values.disk, initial.disk);
  const keys = sshKeyLines(values.sshKeys);
  const settings = {
    deletion_protection: protect,
    cpu_model: cpuModel,
    start_order: ifChanged(values.startOrder ?? null, initial.startOrder ?? null),
    start_delay_s: ifChanged(values.startDelay ?? null, initial.startDelay ?? null),
    shutdown_timeout_s: ifChanged(values.shutdownTimeout ?? null, initial.shutdownTimeout ?? null),
  };
  const body = {
    name: ifChanged(values.name, vm.name),
    vcpus: ifChanged(values.vcpus, vm.vcpus),
    memory_bytes: memory && memory * MIB,
    disk_bytes: disk && wholeMib(disk * GIB),
    restart: ifChanged(values.restart, initial.restart),
    ha: ifChanged(values.ha, initial.ha),
    labels:
      setLabels.length + removedLabels.length > 0
        ? Object.fromEntries([...setLabels, ...removedLabels.map((key) => [key, null])])
        : undefined,
    settings: Object.values(settings).some((value) => value !== undefined) ? settings : undefined,
    ssh_keys: keys.length > 0 ? keys : undefined,
    user_data: values.userData || undefined,
  };

  async function submit() {
    await track(
      vm,
      `Update ${vm.name}`,
      vmc.PATCH('/v1/projects/{project}/vms/{vm}', { ...about(vm), body: body as Vmc['VmUpdate'] }),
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
        flag('memory', size(body.memory_bytes)),
        flag('disk', size(body.disk_bytes)),
        flag(
          'label',
          setLabels.map((pair) => pair.join('=')),
        ),
        flag('remove-label', removedLabels),
        flag('restart', body.restart),
        body.ha !== undefined && `--ha=${body.ha}`,
        protect !== undefined && `--deletion-protection=${protect}`,
        flag('cpu-model', cpuModel),
        flag('start-order', orDefault(settings.start_order)),
        flag('start-delay', orDefault(settings.start_delay_s)),
        flag('shutdown-timeout', orDefault(settings.shutdown_timeout_s)),
        flag('ssh-key', body.ssh_keys && 'ssh-keys.pub'),
        flag('user-data', body.user_data && 'user-data.yaml'),
      )}
      terraform={terraform('hearth_vm', values.name, {
        project: vm.project,
        name: values.name,
        image: vm.image,
        boot_volume: vm.image ? undefined : vm.boot_volume,
        vcpus: values.vcpus,
        memory: size(body.memory_bytes ?? vm.memory_bytes),
        disk_size: size(body.disk_bytes ?? vm.disk_bytes),
        network: vm.network,
        security_groups: vm.security_groups,
        placement_groups: vm.groups,
        devices: vm.settings?.devices,
        labels,
        ha: values.ha || undefined,
        restart_policy: values.restart,
        cpu_model: values.cpuModel,
        deletion_protection: values.protect || undefined,
        start_order: values.startOrder,
        start_delay: values.startDelay,
        shutdown_timeout: values.shutdownTimeout,
        ssh_keys: keys,
        user_data: values.userData,
      })}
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
      <Checkbox label="High availability" hint={HA_HINT} {...bind('ha')} />
      <Checkbox label="Deletion protection" {...bind('protect')} />
      <Advanced>
        <FieldRow>
          <SelectField label="Restart policy" options={RESTART_POLICIES} {...bind('restart')} />
          <TextField label="CPU model" placeholder="Default" required={!!initial.cpuModel} {...bind('cpuModel')} />
        </FieldRow>
        <FieldRow>
          <NumberField
            label="Start order"
            hint="At a node's boot, lowest first."
            min={0}
            max={9999}
            {...bind('startOrder')}
          />
          <NumberField
            label="Start delay"
            hint="Before the next VM starts."
            unit="s"
            min={0}
            max={3600}
            {...bind('startDelay')}
          />
          <NumberField
            label="Shutdown timeout"
            hint="Default: 60."
            unit="s"
            min={1}
            max={3600}
            {...bind('shutdownTimeout')}
          />
        </FieldRow>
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
      </Advanced>
    </FormDialog>
  );
}
