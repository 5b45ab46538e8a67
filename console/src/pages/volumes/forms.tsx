import { useQuery } from '@tanstack/react-query';
import { useState } from 'react';
import { serviceUrl, unwrap, vmc, type Vmc } from '../../api/client';
import { trackOperation } from '../../api/operations';
import {
  Advanced,
  Checkbox,
  ConfirmDialog,
  FileField,
  FormDialog,
  NameField,
  RadioGroup,
  SelectField,
  toast,
  useForm,
} from '../../kit';
import { cli, flag, Reference, terraform } from '../../lib/command';
import { GIB, formatBytes, sizeArgument } from '../../lib/format';
import { usePools } from '../nodes/queries';
import {
  imagesQuery,
  inPath,
  NameSelect,
  nodesQuery,
  operands,
  SizeField,
  SuggestField,
  useTransfer,
  VmSelect,
  volumesQuery,
  type Closable,
} from '../shared';
import { isVolumeSource } from '../vms/queries';

type Props = { volume: Vmc['Volume'] } & Closable;

const paramsOf = ({ project, name }: Vmc['Volume']) => ({ path: { project, volume: name } });

export const CLASSES = [
  { value: 'local', label: 'Local: on one node' },
  { value: 'shared', label: 'Shared: available on all nodes' },
  { value: 'rbd', label: 'Ceph RBD' },
];

/** Suggests the pools of a node, or else of all nodes, if the user may list them. */
export function PoolField({
  node,
  ...field
}: {
  node?: string | null;
  value: string;
  onChange: (value: string) => void;
}) {
  const pools = usePools(node);
  return (
    <SuggestField
      label="Storage pool"
      placeholder="Default"
      suggestions={[...new Set(pools.data?.map(({ name }) => name))]}
      {...field}
    />
  );
}

async function create(project: string, body: Vmc['VolumeCreate']) {
  const { operation } = await unwrap(vmc.POST('/v1/projects/{project}/volumes', { params: inPath(project), body }));
  trackOperation(project, operation, `Create ${body.name}`);
}

async function attach(project: string, volume: string, vm: string) {
  const { operation } = await unwrap(
    vmc.POST('/v1/projects/{project}/volumes/{volume}/attach', { params: { path: { project, volume } }, body: { vm } }),
  );
  trackOperation(project, operation, `Attach ${volume} to ${vm}`);
}

export function CreateVolume({
  project,
  source: original = '',
  vm,
  onClose,
}: { project: string; source?: string; vm?: Vmc['Vm'] } & Closable) {
  const { values, bind } = useForm({
    name: '',
    from: original ? 'volume' : 'blank',
    image: '',
    source: original,
    blankSize: (10 * GIB) as number | undefined,
    copySize: undefined as number | undefined,
    storage: '',
    node: '',
    pool: '',
    protect: false,
  });
  const { name, from } = values;
  const [images, volumes, nodes] = [
    useQuery({ ...imagesQuery(project), select: (all) => all.filter(isVolumeSource) }),
    useQuery(volumesQuery(project)),
    useQuery(nodesQuery),
  ];
  const bytes = from === 'blank' ? values.blankSize : values.copySize;
  const size = bytes === undefined ? undefined : sizeArgument(bytes);
  const isLocal = values.storage === '' || values.storage === 'local';
  const options = {
    class: values.storage || undefined,
    node: (isLocal && values.node) || undefined,
    pool: (isLocal && values.pool) || undefined,
    image: from === 'image' ? values.image : undefined,
    source: from === 'volume' ? values.source : undefined,
    deletion_protection: values.protect || undefined,
  };
  return (
    <FormDialog
      title={vm ? `Add a disk to ${vm.name}` : 'Create volume'}
      submitLabel={vm ? 'Add disk' : 'Create volume'}
      onClose={onClose}
      cli={
        cli(
          'volume',
          'create',
          name,
          flag('size', size),
          flag('class', options.class),
          flag('node', options.node),
          flag('pool', options.pool),
          flag('image', options.image),
          flag('from', options.source),
          flag('deletion-protection', values.protect),
          flag('project', project),
        ) + (vm ? `\n${cli('volume', 'attach', name, vm.name, flag('project', project))}` : '')
      }
      terraform={
        terraform('hearth_volume', name, { project, name, size, ...options }) +
        (vm
          ? `\n${terraform('hearth_volume_attachment', name, { project, volume: new Reference('hearth_volume', name), vm: vm.name })}`
          : '')
      }
      onSubmit={async () => {
        await create(project, { name, size_bytes: bytes, ...options });
        if (vm) await attach(project, name, vm.name);
      }}
    >
      <NameField {...bind('name')} />
      <RadioGroup
        label="Contents"
        options={[
          { value: 'blank', label: 'Blank' },
          { value: 'image', label: 'Image' },
          { value: 'volume', label: 'Volume or snapshot' },
        ]}
        {...bind('from')}
      />
      {from === 'image' && <NameSelect label="Source image" query={images} {...bind('image')} />}
      {from === 'volume' && <NameSelect label="Source volume" query={volumes} {...bind('source')} />}
      {from === 'blank' ? (
        <SizeField key="blank" label="Size" required {...bind('blankSize')} />
      ) : (
        <SizeField key="copy" label="Size" placeholder="Same as the source" {...bind('copySize')} />
      )}
      <Advanced>
        <SelectField
          label="Storage class"
          placeholder="Default"
          options={CLASSES}
          hint="A local volume follows its VM from node to node."
          {...bind('storage')}
        />
        {isLocal && <PoolField node={values.node || vm?.node} {...bind('pool')} />}
        {isLocal && !vm && <NameSelect label="Node" optional="Automatic" query={nodes} {...bind('node')} />}
        <Checkbox label="Deletion protection" {...bind('protect')} />
      </Advanced>
    </FormDialog>
  );
}

export function AttachVolume({ volume, onClose }: Props) {
  const { project, name, node } = volume;
  const [vm, setVm] = useState('');
  return (
    <FormDialog
      title={`Attach ${name}`}
      submitLabel="Attach"
      onClose={onClose}
      cli={cli('volume', 'attach', name, vm, flag('project', project))}
      terraform={terraform('hearth_volume_attachment', name, { project, volume: name, vm })}
      onSubmit={() => attach(project, name, vm)}
    >
      <VmSelect
        project={project}
        value={vm}
        onChange={setVm}
        hint={node && `If the VM is not on ${node}, the volume is first moved to its node.`}
      />
    </FormDialog>
  );
}

export function ResizeVolume({ volume, onClose }: Props) {
  const { project, name } = volume;
  const [bytes = 0, setBytes] = useState<number | undefined>(volume.size_bytes);
  return (
    <FormDialog
      title={`Resize ${name}`}
      submitLabel="Resize"
      onClose={onClose}
      cli={cli('volume', 'resize', name, sizeArgument(bytes), flag('project', project))}
      onSubmit={async () => {
        const { operation } = await unwrap(
          vmc.POST('/v1/projects/{project}/volumes/{volume}/resize', {
            params: paramsOf(volume),
            body: { size_bytes: bytes },
          }),
        );
        trackOperation(project, operation, `Resize ${name}`);
      }}
    >
      <SizeField
        label="New size"
        required
        value={bytes}
        onChange={setBytes}
        hint={`Now ${formatBytes(volume.size_bytes)}. A volume cannot shrink. Grow its file system in the guest afterwards.`}
      />
    </FormDialog>
  );
}

export function SnapshotVolume({ volume: { project, name: source }, onClose }: Props) {
  const [name, setName] = useState(
    () => `${source.slice(0, 49)}-${new Date().toISOString().slice(0, 16).replace(/[-:]/g, '').replace('T', '-')}`,
  );
  return (
    <FormDialog
      title={`Snapshot of ${source}`}
      description="A read-only copy of the volume as it is now. Clone it to get the data back."
      submitLabel="Take snapshot"
      onClose={onClose}
      cli={cli('volume', 'snapshot', source, flag('as', name), flag('project', project))}
      terraform={terraform('hearth_volume', name, { project, name, source, snapshot: true })}
      onSubmit={() => create(project, { name, source, snapshot: true })}
    >
      <NameField value={name} onChange={setName} />
    </FormDialog>
  );
}

export function UploadVolume({ volume: { project, name }, onClose }: Props) {
  const { values, bind } = useForm({ file: undefined as File | undefined, raw: false });
  const { file, raw } = values;
  const transfer = useTransfer();
  const url = serviceUrl('plasmavmc', `/v1/projects/${project}/volumes/${name}/contents?raw=${raw}`);
  return (
    <ConfirmDialog
      title={`Upload into ${name}`}
      submitLabel="Replace contents"
      onClose={onClose}
      loses={[`All data that is now on ${name}`]}
      toTrash
      typeToConfirm={name}
      cli={cli('volume', 'upload', flag('raw', raw), flag('project', project), operands(name, file?.name ?? ''))}
      onSubmit={async () => {
        if (!file) return;
        await transfer.send(url, file, 'Writing the volume…');
        toast.success(`Uploaded into ${name}`);
      }}
    >
      <FileField label="Disk image" required {...bind('file')} />
      <Checkbox
        label="Write the bytes as they are"
        hint="Otherwise the file is unpacked and converted."
        {...bind('raw')}
      />
      {transfer.progress}
    </ConfirmDialog>
  );
}
