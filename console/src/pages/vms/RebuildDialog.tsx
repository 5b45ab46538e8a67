import { useQuery } from '@tanstack/react-query';
import { vmc } from '../../api/client';
import { ConfirmDialog, SelectField, useForm } from '../../kit';
import { flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import type { VmDialogProps } from './dialogs';
import { imagesQuery, isDiskImage, names } from './queries';
import { about, command, track } from './vm';

export function RebuildDialog({ vm, onClose }: VmDialogProps) {
  const { values, bind } = useForm({ image: '' });
  const images = useQuery(imagesQuery(vm.project)).data?.filter(isDiskImage);
  const keepsItsDisk = !!vm.boot_volume && !vm.owns_boot_volume;
  const rebuild = () => vmc.POST('/v1/projects/{project}/vms/{vm}/rebuild', { ...about(vm), body: values });
  return (
    <ConfirmDialog
      title={`Rebuild ${vm.name}`}
      description="It gets a new root disk, and keeps its addresses and volumes. If that fails, it stays as it is."
      submitLabel="Rebuild"
      loses={[
        keepsItsDisk ? `Its use of the volume ${vm.boot_volume}` : `Its root disk (${formatBytes(vm.disk_bytes)})`,
      ]}
      toTrash={!keepsItsDisk}
      typeToConfirm={vm.name}
      cli={command(vm, 'vm', 'rebuild', vm.name, flag('image', values.image))}
      onSubmit={() => track(vm, `Rebuild ${vm.name}`, rebuild())}
      onClose={onClose}
    >
      <SelectField label="Image" required placeholder="Select…" options={names(images)} {...bind('image')} />
    </ConfirmDialog>
  );
}
