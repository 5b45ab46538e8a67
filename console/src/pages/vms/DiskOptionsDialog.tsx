import { vmc, type Vmc } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { SettingsDialog } from '../shared';
import type { VmDialogProps } from './dialogs';
import { DISK_OPTIONS } from './settings';
import { about, command, track } from './vm';
import { changedVmBlock } from './vmForm';

const optionsOf = ({ boot_index, max_iops, max_bytes_per_second }: Vmc['VmDisk']): Vmc['DiskOptions'] => ({
  boot_index,
  max_iops,
  max_bytes_per_second,
});

/** `volume` is undefined for the disk that the VM boots from. */
export function DiskOptionsDialog({ vm, volume, onClose }: VmDialogProps & { volume?: string }) {
  const position = volume ? (vm.disks ?? []).findIndex((disk) => disk.volume === volume) : 0;
  const current = (vm.disks ?? []).map(optionsOf);
  // A request has one entry for each disk.
  const withOptions = (options: Vmc['DiskOptions']) => ({
    disks: current.map((other, index) => (index === position ? options : other)),
  });
  return (
    <SettingsDialog<Vmc['DiskOptions']>
      title={`Options of ${volume ?? 'the root disk'}`}
      description="Limits apply at once. From the next start, the firmware tries the disks that have a boot index in ascending order."
      submitLabel="Save"
      isEdit
      onClose={onClose}
      settings={DISK_OPTIONS}
      initial={current[position]}
      cli={({ changeFlags }) => command(vm, 'vm', 'disk', 'update', vm.name, volume ?? 1, changeFlags)}
      terraform={({ values }) => changedVmBlock(vm, withOptions(values))}
      onSubmit={({ values }) =>
        track(
          vm,
          `Update ${vm.name}`,
          vmc.PATCH('/v1/projects/{project}/vms/{vm}', {
            ...about(vm),
            headers: ifMatch(vm),
            body: withOptions(values),
          }),
        )
      }
    />
  );
}
