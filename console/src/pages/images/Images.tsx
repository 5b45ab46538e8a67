import { useQuery } from '@tanstack/react-query';
import { Disc3, Plus } from 'lucide-react';
import { vmc, type Vmc } from '../../api/client';
import {
  Badge,
  Button,
  LABELS_COLUMN,
  Page,
  Properties,
  Table,
  Time,
  toast,
  useGo,
  useProject,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import {
  labelActions,
  Mono,
  TextButton,
  Warnings,
  imagesQuery,
  openConfirm,
  openDetails,
  openForm,
  openPrompt,
  projectPath,
} from '../shared';
import { commandLine } from '../vms/containerForm';
import { isContainerImage, isKernel } from '../vms/queries';
import { AddImage } from './AddImage';

type Image = Vmc['ProjectImage'];

const KINDS = { disk: 'Disk', iso: 'ISO', hybrid_iso: 'Hybrid ISO' };

function kindOf(image: Image) {
  if (isContainerImage(image)) return 'Container';
  return isKernel(image) ? 'Kernel' : KINDS[image.kind ?? 'disk'];
}

export function Images() {
  const project = useProject();
  const go = useGo();
  return (
    <Page
      title="Images"
      description="Disks, CDs, containers and kernels that VMs and volumes are created from."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.projectimage.import"
          onClick={() => openForm(AddImage, { project })}
        >
          Add image
        </Button>
      }
    >
      <Table
        label="images"
        query={useQuery(imagesQuery(project))}
        rowKey={(image) => (image.public ? `${image.name} (public)` : image.name)}
        empty={{
          icon: Disc3,
          title: 'No images',
          description: 'Upload a disk or an ISO, or pick a cloud image from the catalog.',
        }}
        columns={[
          {
            header: 'Name',
            value: (image) => image.name,
            cell: (image) => <TextButton onClick={() => showImage(image)}>{image.name}</TextButton>,
          },
          {
            header: 'Visibility',
            filter: true,
            value: (image) => (image.public ? 'public' : 'private'),
            cell: (image) => (image.public ? <Badge tone="info">public</Badge> : <Badge>private</Badge>),
          },
          { header: 'Kind', filter: true, secondary: true, value: kindOf },
          {
            header: 'Disk size',
            align: 'right',
            value: (image) => image.virtual_size_bytes,
            cell: (image) => formatBytes(image.virtual_size_bytes),
          },
          {
            header: 'Stored',
            align: 'right',
            secondary: true,
            value: (image) => image.size_bytes,
            cell: (image) => formatBytes(image.size_bytes),
          },
          {
            header: 'Created',
            secondary: true,
            value: (image) => image.created_at,
            cell: (image) => <Time value={image.created_at} />,
          },
          LABELS_COLUMN,
        ]}
        rowActions={(image) => [
          labelActions.image(project, image),
          !isKernel(image) && {
            label: 'Create VM',
            permission: 'vmc.vm.create',
            run: () => go(`${projectPath(project, 'new-vm')}?image=${image.name}`),
          },
          ...imageActions(project, image),
        ]}
      />
    </Page>
  );
}

function showImage(image: Image) {
  const { vcpus, memory_bytes, settings, container, kernel, kernel_image } = image.defaults ?? {};
  const command = commandLine([...(container?.entrypoint ?? []), ...(container?.command ?? [])]);
  const defaults = [
    vcpus && `${vcpus} vCPUs`,
    memory_bytes && formatBytes(memory_bytes),
    ...Object.entries(settings ?? {}).map(([key, value]) => `${key}: ${String(value)}`),
  ];
  openDetails(
    image.name,
    <>
      <Warnings items={image.warnings} />
      <Properties
        items={[
          ['Visibility', image.public ? 'All projects' : 'This project'],
          ['Kind', kindOf(image)],
          !!container?.reference && ['Reference', <Mono>{container.reference}</Mono>],
          !!command && ['Command', <Mono>{command}</Mono>],
          !!kernel && ['Kernel', kernel],
          !!kernel_image?.boot_args && ['Kernel arguments', <Mono>{kernel_image.boot_args}</Mono>],
          ['Disk size', formatBytes(image.virtual_size_bytes)],
          ['Stored', `${formatBytes(image.size_bytes)}, ${image.format}`],
          ['VM defaults', defaults.filter(Boolean).join(', ')],
          ['Created', <Time value={image.created_at} />],
          ['SHA-256', <Mono>{image.sha256}</Mono>],
          image.source && ['Source format', image.source.formats.join(' → ')],
          image.source && ['Source SHA-256', <Mono>{image.source.sha256}</Mono>],
        ]}
      />
    </>,
  );
}

function imageActions(project: string, { name, public: isPublic, size_bytes }: Image): Actions {
  const params = { path: { project, name } };
  const verb = isPublic ? 'unpublish' : 'publish';
  const label = isPublic ? 'Unpublish' : 'Publish';
  return [
    {
      label,
      permission: 'vmc.image.publish',
      scope: 'root',
      run: () =>
        openPrompt({
          title: `${label} ${name}`,
          description: isPublic
            ? `Only project ${project} will be able to use it. Existing VMs and volumes are not affected.`
            : 'Every project will be able to create VMs from it and read all that it contains.',
          submitLabel: label,
          cli: cli('image', verb, name, flag('project', project)),
          onSubmit: () =>
            isPublic
              ? vmc.POST('/v1/projects/{project}/images/{name}/unpublish', { params })
              : vmc.POST('/v1/projects/{project}/images/{name}/publish', { params }),
        }),
    },
    {
      label: 'Delete',
      danger: true,
      separated: true,
      permission: isPublic ? 'vmc.image.delete' : 'vmc.projectimage.delete',
      scope: isPublic ? 'root' : undefined,
      run: () =>
        openConfirm({
          title: `Delete image ${name}`,
          submitLabel: 'Delete image',
          loses: [`The image ${name} (${formatBytes(size_bytes)})${isPublic ? ', in every project' : ''}`],
          cli: cli('image', 'delete', name, flag('public', isPublic), flag('project', project)),
          async onSubmit() {
            await (isPublic
              ? vmc.DELETE('/v1/images/{name}', { params })
              : vmc.DELETE('/v1/projects/{project}/images/{name}', { params }));
            toast.success(`Deleted image ${name}`);
          },
        }),
    },
  ];
}
