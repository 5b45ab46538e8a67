import { useQuery } from '@tanstack/react-query';
import { Archive } from 'lucide-react';
import { vmc, type Vmc } from '../../api/client';
import { Badge, Properties, Table, Time, type Actions } from '../../kit';
import { cli, flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { Mono, TextButton, Warnings, inPath, listAllOf, openConfirm, openDetails, openForm } from '../shared';
import { DownloadBackup } from './DownloadBackup';
import { RestoreBackup, VerifyBackup, backupParams, subjectOf } from './forms';
import { RecoverFiles } from './RecoverFiles';

export { BackUpDialog } from './forms';

type Backup = Vmc['Backup'];

function Verification({ backup: { verification } }: { backup: Backup }) {
  if (!verification) return <Badge>not verified</Badge>;
  if (!verification.intact) return <Badge tone="danger">damaged</Badge>;
  if (verification.booted === false) return <Badge tone="warning">did not boot</Badge>;
  return <Badge tone="success">{verification.booted ? 'boots' : 'intact'}</Badge>;
}

/** The project's backups, or those of one VM. */
export function BackupTable({ project, vm }: { project: string; vm?: string }) {
  const { data, error, refetch } = useQuery({
    queryKey: ['backups', project, vm],
    async queryFn() {
      const warnings = new Set<string>();
      const backups = await listAllOf(
        (query) =>
          vmc.GET('/v1/projects/{project}/backups', { params: { ...inPath(project), query: { ...query, vm } } }),
        (body) => {
          body.warnings?.forEach((warning) => warnings.add(warning));
          return body.items;
        },
      );
      return { backups: backups.toReversed(), warnings: [...warnings] };
    },
  });
  return (
    <>
      <Warnings items={data?.warnings} />
      <Table
        label="backups"
        query={{ data: data?.backups, error, refetch }}
        rowKey={(backup) => `${subjectOf(backup)} ${backup.id} on ${backup.target}`}
        empty={{
          icon: Archive,
          title: 'No backups',
          description: 'Back up a VM now, or create a schedule. Running VMs keep running.',
        }}
        columns={[
          {
            header: 'VM',
            filter: !vm,
            value: subjectOf,
            cell: (backup) => <TextButton onClick={() => showBackup(backup)}>{subjectOf(backup)}</TextButton>,
          },
          {
            header: 'Taken',
            value: (backup) => backup.created_at,
            cell: (backup) => <Time value={backup.created_at} />,
          },
          { header: 'Verification', cell: (backup) => <Verification backup={backup} /> },
          { header: 'Target', filter: true, secondary: true, value: (backup) => backup.target },
          {
            header: 'Size',
            align: 'right',
            secondary: true,
            value: (backup) => backup.stored_bytes,
            cell: (backup) => formatBytes(backup.stored_bytes),
          },
          {
            header: 'Description',
            secondary: true,
            value: (backup) => backup.description || (backup.schedule && `Schedule ${backup.schedule}`),
          },
        ]}
        rowActions={(backup) => backupActions(project, backup)}
      />
    </>
  );
}

const CONSISTENCY: Record<string, string> = {
  stopped: 'The VM was stopped',
  filesystem: 'File systems were frozen',
  crash: 'As after a power cut',
  transaction: 'Transactional keys as of one timestamp',
};

function showBackup(backup: Backup) {
  openDetails(
    `Backup of ${subjectOf(backup)}`,
    <Properties
      items={[
        ['Taken', new Date(backup.created_at).toLocaleString()],
        ['Description', backup.description],
        ['Target', backup.target],
        ['Schedule', backup.schedule],
        ['Consistency', CONSISTENCY[backup.consistency] ?? backup.consistency],
        !backup.database && ['VM size', `${backup.vcpus} vCPU, ${formatBytes(backup.memory_bytes)}`],
        ['Disks', backup.disks.map((disk) => `${disk.name} (${formatBytes(disk.size_bytes)})`).join(', ')],
        !!backup.omitted && ['Omitted', backup.omitted.join(', ')],
        ['Size', `${formatBytes(backup.stored_bytes)}, of which ${formatBytes(backup.added_bytes)} was new`],
        ['Verification', backup.verification?.detail],
        ['ID', <Mono>{backup.id}</Mono>],
      ]}
    />,
  );
}

function backupActions(project: string, backup: Backup): Actions {
  const remove = () =>
    openConfirm({
      title: 'Delete backup',
      submitLabel: 'Delete backup',
      loses: [
        `The backup of ${subjectOf(backup)} from ${new Date(backup.created_at).toLocaleString()}. Other backups are not affected.`,
      ],
      cli: cli('backup', 'delete', backup.id, flag('target', backup.target), flag('project', project)),
      onSubmit: () => vmc.DELETE('/v1/projects/{project}/backups/{backup}', { params: backupParams(project, backup) }),
    });
  return [
    !backup.database && {
      label: 'Restore',
      permission: 'vmc.backup.restore',
      run: () => openForm(RestoreBackup, { project, backup }),
    },
    !backup.database && {
      label: 'Recover files',
      permission: 'vmc.backup.restore',
      run: () => openDetails(`Recover files of ${backup.vm}`, <RecoverFiles project={project} backup={backup} />),
    },
    { label: 'Download', permission: 'vmc.backup.restore', run: () => openForm(DownloadBackup, { project, backup }) },
    { label: 'Verify', permission: 'vmc.backup.verify', run: () => openForm(VerifyBackup, { project, backup }) },
    { label: 'Delete', permission: 'vmc.backup.delete', danger: true, separated: true, run: remove },
  ];
}
