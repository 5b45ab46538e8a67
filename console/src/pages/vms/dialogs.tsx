import { useQuery } from '@tanstack/react-query';
import { useState, type ComponentType } from 'react';
import { listAll, vmc } from '../../api/client';
import { Checkbox, ConfirmDialog, FormDialog, NameField, SelectField, useForm, useGo, useParam } from '../../kit';
import { flag, terraform } from '../../lib/command';
import { formatBytes, plural } from '../../lib/format';
import { editCurrent, openForm } from '../shared';
import { imagesQuery, isDiskImage, names } from './queries';
import { about, command, track, vmPage, type Vm } from './vm';

export interface VmDialogProps {
  vm: Vm;
  onClose: () => void;
}

export const editVm = (vm: Vm, Form: ComponentType<VmDialogProps>) =>
  editCurrent(vmc.GET('/v1/projects/{project}/vms/{vm}', about(vm)), (current) => openForm(Form, { vm: current }));

export function useSnapshots(vm: Vm) {
  return useQuery({
    queryKey: ['vm', vm.id, 'snapshots'],
    queryFn: () =>
      listAll((query) =>
        vmc.GET('/v1/projects/{project}/vms/{vm}/snapshots', { params: { ...about(vm).params, query } }),
      ),
  });
}

export function DeleteDialog({ vm, onClose }: VmDialogProps) {
  const go = useGo();
  const snapshots = useSnapshots(vm).data;
  const isOnItsPage = !!useParam('vm');
  async function submit() {
    await track(vm, `Delete ${vm.name}`, vmc.DELETE('/v1/projects/{project}/vms/{vm}', about(vm)));
    if (isOnItsPage) go(`/projects/${vm.project}/vms`);
  }
  return (
    <ConfirmDialog
      title={`Delete ${vm.name}?`}
      description="Its backups are kept. Volumes that were created separately are detached and kept."
      loses={[
        vm.boot_volume
          ? `Its boot volume ${vm.boot_volume}, if that was created with the VM`
          : `Its root disk (${formatBytes(vm.disk_bytes)}) and all data on it`,
        !!vm.volumes?.length && 'The data disks that were created with it',
        snapshots
          ? snapshots.length > 0 && `${plural(snapshots.length, 'snapshot')}: ${names(snapshots).join(', ')}`
          : 'Its snapshots',
        `The DNS name ${vm.dns_name}${vm.address ? ` and the address ${vm.address}` : ''}`,
      ]}
      toTrash
      typeToConfirm={vm.name}
      submitLabel="Delete VM"
      cli={command(vm, 'vm', 'delete', vm.name)}
      onSubmit={submit}
      onClose={onClose}
    />
  );
}

export function CloneDialog({ vm, snapshot, onClose }: VmDialogProps & { snapshot?: string }) {
  const go = useGo();
  const { values, bind } = useForm({ name: `${vm.name.slice(0, 58)}-copy`, start: true });
  async function submit() {
    await track(
      vm,
      `Clone ${vm.name}`,
      vmc.POST('/v1/projects/{project}/vms/{vm}/clone', { ...about(vm), body: { ...values, snapshot } }),
    );
    go(vmPage({ ...vm, name: values.name }));
  }
  return (
    <FormDialog
      title={snapshot ? `Clone snapshot ${snapshot}` : `Clone ${vm.name}`}
      description="The clone gets its own disks and address, and does not depend on its source."
      submitLabel="Clone"
      cli={command(vm, 'vm', 'clone', vm.name, values.name, flag('snapshot', snapshot), !values.start && '--no-start')}
      terraform={
        snapshot
          ? undefined
          : terraform('hearth_vm', values.name, {
              project: vm.project,
              name: values.name,
              clone: vm.name,
              labels: vm.labels,
              ha: vm.ha || undefined,
              start_order: vm.settings?.start_order,
              start_delay: vm.settings?.start_delay_s,
              shutdown_timeout: vm.settings?.shutdown_timeout_s,
              running: values.start ? undefined : false,
            })
      }
      onSubmit={submit}
      onClose={onClose}
    >
      <NameField {...bind('name')} />
      <Checkbox label="Start the clone" {...bind('start')} />
    </FormDialog>
  );
}

export function RescueDialog({ vm, onClose }: VmDialogProps) {
  const images = useQuery(imagesQuery(vm.project)).data?.filter(isDiskImage);
  const [image, setImage] = useState('');
  return (
    <FormDialog
      title={`Rescue ${vm.name}`}
      description="The VM shuts down and boots another image, with its root disk as a second disk."
      submitLabel="Reboot into rescue"
      cli={command(vm, 'vm', 'rescue', vm.name, flag('image', image))}
      onSubmit={() =>
        track(
          vm,
          `Rescue ${vm.name}`,
          vmc.POST('/v1/projects/{project}/vms/{vm}/rescue', { ...about(vm), body: { image } }),
        )
      }
      onClose={onClose}
    >
      <SelectField
        label="Rescue image"
        placeholder="Choose an image"
        required
        options={names(images)}
        value={image}
        onChange={setImage}
      />
    </FormDialog>
  );
}
