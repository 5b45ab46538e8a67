import { useQuery } from '@tanstack/react-query';
import { vmc, type Vmc } from '../../api/client';
import { Checkbox, FieldRow, FormDialog, SelectField, TextField, useForm } from '../../kit';
import { flag } from '../../lib/command';
import { words } from '../shared';
import type { VmDialogProps } from './dialogs';
import { deviceMappingsQuery } from './queries';
import { about, command, track } from './vm';

const BUSES = ['virtio', 'scsi', 'sata', 'pvscsi'] as const;
const MODELS = ['virtio', 'e1000', 'e1000e', 'vmxnet3'] as const;

export function HardwareDialog({ vm, onClose }: VmDialogProps) {
  const old = vm.settings ?? {};
  const initial = {
    bus: old.disk_bus ?? 'virtio',
    model: old.nic_model ?? 'virtio',
    volumes: old.volume_buses?.join(', ') ?? 'virtio',
    devices: old.devices?.join(', ') ?? '',
    cloudInit: !old.no_cloud_init,
  };
  const { values, bind } = useForm(initial);
  const changed = <T,>(field: keyof typeof initial, value: T) => (values[field] === initial[field] ? undefined : value);
  const buses = words(values.volumes).join();
  const settings = {
    disk_bus: changed('bus', values.bus),
    nic_model: changed('model', values.model),
    volume_buses: changed('volumes', buses === 'virtio' ? null : words(buses)),
    devices: changed('devices', words(values.devices)),
    no_cloud_init: changed('cloudInit', !values.cloudInit),
  };
  const offered = useQuery(deviceMappingsQuery(vm.project)).data?.map(({ name, free }) => `${name} (${free} free)`);
  return (
    <FormDialog
      title={`Hardware of ${vm.name}`}
      description="Changes apply at its next start or reboot. The guest needs drivers for what you choose."
      submitLabel="Save"
      onClose={onClose}
      disabled={Object.values(settings).every((value) => value === undefined)}
      cli={command(
        vm,
        ['vm', 'update', vm.name],
        flag('disk-bus', settings.disk_bus),
        flag('nic-model', settings.nic_model),
        flag('volume-bus', changed('volumes', buses)),
        flag('device', settings.devices),
        flag('no-devices', settings.devices?.length === 0),
        changed('cloudInit', `--cloud-init=${values.cloudInit}`),
      )}
      onSubmit={() =>
        track(
          vm,
          `Update ${vm.name}`,
          vmc.PATCH('/v1/projects/{project}/vms/{vm}', {
            ...about(vm),
            body: { settings } as unknown as Vmc['VmUpdate'],
          }),
        )
      }
    >
      <FieldRow>
        <SelectField label="Root disk bus" options={BUSES} {...bind('bus')} />
        <SelectField label="NIC model" options={MODELS} {...bind('model')} />
      </FieldRow>
      <TextField
        label="Volume buses"
        required
        hint="In the order of attachment; the last applies to all further volumes."
        {...bind('volumes')}
      />
      <TextField
        label="Passthrough devices"
        hint={`One name for each device. Offered: ${offered?.join(', ') || 'none'}.`}
        {...bind('devices')}
      />
      <Checkbox label="cloud-init drive" {...bind('cloudInit')} />
    </FormDialog>
  );
}
