import { useQuery } from '@tanstack/react-query';
import { HardDrive, Plus } from 'lucide-react';
import { unwrap, vmc } from '../../api/client';
import {
  Button,
  Card,
  Copyable,
  LABELS_COLUMN,
  Link,
  Page,
  Properties,
  Table,
  Time,
  useGo,
  useParam,
  useProject,
} from '../../kit';
import { formatBytes } from '../../lib/format';
import {
  DetailPage,
  labelActions,
  Mono,
  StateBadge,
  VmLink,
  Warnings,
  openForm,
  projectPath,
  volumesQuery,
} from '../shared';
import { volumeActions } from './actions';
import { CreateVolume } from './forms';

export function Volumes() {
  const project = useProject();
  return (
    <Page
      title="Volumes"
      description="Disks that outlive their VMs, and their snapshots."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.volume.create"
          onClick={() => openForm(CreateVolume, { project })}
        >
          Create volume
        </Button>
      }
    >
      <Table
        label="volumes"
        query={useQuery(volumesQuery(project))}
        rowKey={(volume) => volume.name}
        empty={{
          icon: HardDrive,
          title: 'No volumes',
          description: 'Create a volume and attach it to a VM, even while that runs.',
        }}
        columns={[
          {
            header: 'Name',
            value: (volume) => volume.name,
            cell: ({ name }) => <Link to={projectPath(project, 'volumes', name)}>{name}</Link>,
          },
          {
            header: 'State',
            filter: true,
            value: (volume) => volume.state,
            cell: (volume) => <StateBadge state={volume.state} />,
          },
          {
            header: 'Size',
            align: 'right',
            value: (volume) => volume.size_bytes,
            cell: (volume) => formatBytes(volume.size_bytes),
          },
          {
            header: 'Type',
            filter: true,
            secondary: true,
            value: (volume) => (volume.snapshot ? 'snapshot' : 'volume'),
          },
          { header: 'Class', filter: true, secondary: true, value: (volume) => volume.class },
          {
            header: 'Attached to',
            secondary: true,
            value: (volume) => volume.vm,
            cell: (volume) => <VmLink project={project} vm={volume.vm} />,
          },
          {
            header: 'Created',
            secondary: true,
            value: (volume) => volume.created_at,
            cell: (volume) => <Time value={volume.created_at} />,
          },
          LABELS_COLUMN,
        ]}
        rowActions={(volume) => [labelActions.volume(project, volume), ...volumeActions(volume)]}
      />
    </Page>
  );
}

export function VolumePage() {
  const project = useProject();
  const name = useParam('volume');
  const go = useGo();
  const parent = { label: 'Volumes', to: projectPath(project, 'volumes') };
  const query = useQuery({
    queryKey: ['volumes', project, name],
    queryFn: () =>
      unwrap(vmc.GET('/v1/projects/{project}/volumes/{volume}', { params: { path: { project, volume: name } } })),
  });
  return (
    <DetailPage
      title={name}
      parent={parent}
      query={query}
      badge={({ state }) => <StateBadge state={state} />}
      actions={(volume) => volumeActions(volume, () => go(parent.to))}
    >
      {(volume) => (
        <>
          <Warnings items={[volume.state_reason]} />
          <Card>
            <Properties
              items={[
                ['Type', volume.snapshot ? 'Snapshot (read-only)' : 'Volume'],
                ['Size', formatBytes(volume.size_bytes)],
                ['Storage class', volume.class],
                ['Node', volume.node],
                ['Storage pool', volume.pool],
                ['Attached to', <VmLink project={project} vm={volume.vm} />],
                ['Serial number in the guest', <Copyable text={volume.serial} />],
                ['Deletion protection', volume.deletion_protection ? 'On' : 'Off'],
                ['Created from', volume.image ? `image ${volume.image}` : volume.source],
                ['Created', <Time value={volume.created_at} />],
                ['ID', <Mono>{volume.id}</Mono>],
              ]}
            />
          </Card>
        </>
      )}
    </DetailPage>
  );
}
