import { useQuery } from '@tanstack/react-query';
import { ArrowRightLeft, Disc3, HardDrive, Maximize2, Plus, SlidersHorizontal, Unplug } from 'lucide-react';
import { useState } from 'react';
import { vmc, type Vmc } from '../../api/client';
import {
  Badge,
  Button,
  FormDialog,
  Link,
  NumberField,
  openDialog,
  Section,
  SelectField,
  Table,
  useForm,
} from '../../kit';
import { flag, terraform } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { openForm } from '../shared';
import { CreateVolume, ResizeVolume } from '../volumes/forms';
import { MoveDisk } from '../volumes/MoveDisk';
import { editVm, type VmDialogProps } from './dialogs';
import { DiskOptionsDialog } from './DiskOptionsDialog';
import { EditDialog } from './EditDialog';
import { imagesQuery, isIso, names, volumesQuery } from './queries';
import { Replication } from './Replication';
import { about, command, track, type Vm } from './vm';

interface Disk {
  name: string;
  bytes: number;
  isRoot: boolean;
  volume?: Vmc['Volume'];
}

function describeOptions(vm: Vm, { name, isRoot }: Disk) {
  const disk = isRoot ? vm.disks?.[0] : vm.disks?.find(({ volume }) => volume === name);
  return [
    disk?.bus,
    disk?.boot_index && `boot index ${disk.boot_index}`,
    disk?.max_iops && `${disk.max_iops} IOPS`,
    disk?.max_bytes_per_second && `${formatBytes(disk.max_bytes_per_second)}/s`,
  ]
    .filter(Boolean)
    .join(', ');
}

export function Disks({ vm }: { vm: Vm }) {
  const volumes = useQuery(volumesQuery(vm.project));
  const attached = volumes.data
    ?.filter((volume) => volume.vm === vm.name)
    .map((volume): Disk => ({
      name: volume.name,
      bytes: volume.size_bytes,
      isRoot: volume.name === vm.boot_volume,
      volume,
    }));
  const root: Disk[] = vm.boot_volume ? [] : [{ name: 'Root disk', bytes: vm.disk_bytes, isRoot: true }];
  return (
    <>
      <Section
        title="Disks"
        actions={
          <>
            <Button
              icon={Plus}
              permission="vmc.volume.create"
              onClick={() => openDialog((close) => <CreateVolume project={vm.project} vm={vm} onClose={close} />)}
            >
              Add disk
            </Button>
            <Button
              icon={HardDrive}
              permission="vmc.volume.attach"
              onClick={() => openDialog((close) => <AttachDialog vm={vm} onClose={close} />)}
            >
              Attach volume
            </Button>
          </>
        }
      >
        <Table
          label="disks"
          query={{ ...volumes, data: attached && [...root, ...attached] }}
          searchable={false}
          rowKey={(disk) => disk.name}
          columns={[
            {
              header: 'Name',
              cell: ({ name, volume }) =>
                volume ? <Link to={`/projects/${vm.project}/volumes/${name}`}>{name}</Link> : name,
            },
            { header: 'Size', cell: (disk) => formatBytes(disk.bytes) },
            {
              header: 'Storage',
              secondary: true,
              cell: ({ volume }) => {
                const { pool } = volume ?? vm;
                return pool && pool !== 'default' ? `local (${pool})` : (volume?.class ?? 'local');
              },
            },
            {
              header: 'Serial',
              secondary: true,
              cell: ({ volume }) => volume && <span className="mono">{volume.serial}</span>,
            },
            { header: 'Options', secondary: true, cell: (disk) => describeOptions(vm, disk) },
            { header: 'State', cell: (disk) => <Badge>{disk.isRoot ? 'boot' : disk.volume?.state}</Badge> },
          ]}
          rowActions={({ name, isRoot, volume }) => [
            {
              label: 'Move',
              icon: ArrowRightLeft,
              permission: volume ? 'vmc.volume.resize' : 'vmc.vm.update',
              run: () =>
                openDialog((close) => <MoveDisk project={vm.project} vm={vm} volume={volume} onClose={close} />),
            },
            {
              label: 'Boot index and limits',
              icon: SlidersHorizontal,
              permission: 'vmc.vm.update',
              run: () => editVm(vm, (props) => <DiskOptionsDialog {...props} volume={isRoot ? undefined : name} />),
            },
            volume &&
              !isRoot && {
                label: 'Resize',
                icon: Maximize2,
                permission: 'vmc.volume.resize',
                run: () => openForm(ResizeVolume, { volume }),
              },
            isRoot
              ? {
                  label: 'Resize',
                  icon: Maximize2,
                  permission: 'vmc.vm.update',
                  run: () => editVm(vm, EditDialog),
                }
              : {
                  label: 'Detach',
                  icon: Unplug,
                  permission: 'vmc.volume.detach',
                  run: () => openDialog((close) => <DetachDialog vm={vm} volume={name} onClose={close} />),
                },
          ]}
          empty={{ icon: HardDrive, title: 'No disks' }}
        />
      </Section>
      <Replication vm={vm} />
      <Cdroms vm={vm} />
    </>
  );
}

function AttachDialog({ vm, onClose }: VmDialogProps) {
  const { project } = vm;
  const [volume, setVolume] = useState('');
  const available = useQuery(volumesQuery(project)).data?.filter(
    ({ state, snapshot }) => state === 'available' && !snapshot,
  );
  return (
    <FormDialog
      title={`Attach a volume to ${vm.name}`}
      submitLabel="Attach"
      cli={command(vm, 'volume', 'attach', volume || 'VOLUME', vm.name)}
      terraform={terraform('hearth_volume_attachment', volume, { project, volume, vm: vm.name })}
      onSubmit={() =>
        track(
          vm,
          `Attach ${volume}`,
          vmc.POST('/v1/projects/{project}/volumes/{volume}/attach', {
            params: { path: { project, volume } },
            body: { vm: vm.name },
          }),
        )
      }
      onClose={onClose}
    >
      <SelectField
        label="Volume"
        required
        placeholder={available?.length === 0 ? 'No volume is available' : 'Choose a volume'}
        hint={
          <>
            Create one under <Link to={`/projects/${project}/volumes`}>Volumes</Link>. A local volume is moved to{' '}
            {vm.node}.
          </>
        }
        options={
          available?.map(({ name, size_bytes, node }) => ({
            value: name,
            label: `${name} (${formatBytes(size_bytes)}${node ? `, on ${node}` : ''})`,
          })) ?? []
        }
        value={volume}
        onChange={setVolume}
      />
    </FormDialog>
  );
}

function DetachDialog({ vm, volume, onClose }: VmDialogProps & { volume: string }) {
  return (
    <FormDialog
      title={`Detach ${volume}?`}
      description="Unmount it in the guest first, or unwritten data is lost. The volume is kept."
      submitLabel="Detach"
      cli={command(vm, 'volume', 'detach', volume)}
      onSubmit={() =>
        track(
          vm,
          `Detach ${volume}`,
          vmc.POST('/v1/projects/{project}/volumes/{volume}/detach', {
            params: { path: { project: vm.project, volume } },
          }),
        )
      }
      onClose={onClose}
    />
  );
}

const aboutDrive = (vm: Vm, drive: number) => ({ params: { path: { ...about(vm).params.path, drive } } });

function Cdroms({ vm }: { vm: Vm }) {
  return (
    <Section
      title="CD-ROM drives"
      actions={
        <Button
          icon={Disc3}
          permission="vmc.vm.update"
          onClick={() => openDialog((close) => <InsertDialog vm={vm} onClose={close} />)}
        >
          Insert ISO
        </Button>
      }
    >
      <Table
        label="CD-ROM drives"
        rows={vm.cdroms ?? []}
        searchable={false}
        rowKey={({ drive }) => `drive ${drive}`}
        columns={[
          { header: 'Drive', cell: ({ drive }) => drive },
          { header: 'Image', cell: ({ image }) => image },
        ]}
        rowActions={({ drive, image }) => [
          {
            label: 'Eject',
            icon: Unplug,
            permission: 'vmc.vm.update',
            run: () =>
              track(
                vm,
                `Eject ${image}`,
                vmc.DELETE('/v1/projects/{project}/vms/{vm}/cdroms/{drive}', aboutDrive(vm, drive)),
              ),
          },
        ]}
        empty={{ icon: Disc3, title: 'No ISO is inserted' }}
      />
    </Section>
  );
}

function InsertDialog({ vm, onClose }: VmDialogProps) {
  const isos = useQuery(imagesQuery(vm.project)).data?.filter(isIso);
  const { values, bind } = useForm({ image: '', drive: 1 as number | undefined });
  const { image, drive = 1 } = values;
  return (
    <FormDialog
      title="Insert an ISO"
      description="A VM without that drive gets it at its next start."
      submitLabel="Insert"
      cli={command(vm, 'vm', 'cdrom', 'insert', vm.name, image || 'IMAGE', flag('drive', drive))}
      onSubmit={() =>
        track(
          vm,
          `Insert ${image}`,
          vmc.PUT('/v1/projects/{project}/vms/{vm}/cdroms/{drive}', { ...aboutDrive(vm, drive), body: { image } }),
        )
      }
      onClose={onClose}
    >
      <SelectField
        label="Image"
        required
        placeholder={isos?.length === 0 ? 'The project has no ISO images' : 'Choose an image'}
        options={names(isos)}
        {...bind('image')}
      />
      <NumberField label="Drive" required min={1} {...bind('drive')} />
    </FormDialog>
  );
}
