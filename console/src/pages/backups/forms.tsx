import { useQuery } from '@tanstack/react-query';
import { useState } from 'react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import { trackOperation } from '../../api/operations';
import {
  Advanced,
  Checkbox,
  CheckboxGroup,
  ConfirmDialog,
  FormDialog,
  NameField,
  RadioGroup,
  SelectField,
  TextField,
  toast,
  useForm,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import {
  databasesQuery,
  inPath,
  NameSelect,
  targetsQuery,
  useSettings,
  VmSelect,
  volumesQuery,
  type Closable,
} from '../shared';
import { NetworkField } from '../vms/NetworkField';
import { CLASSES } from '../volumes/forms';

/** With `from_vm`, it is one VM of a cluster backup. */
export type Backup = Vmc['Backup'] & { from_vm?: string };
type Props = { project: string; backup: Backup } & Closable;

export const subjectOf = (backup: Backup) => (backup.database ? `database ${backup.database}` : backup.vm);

export function useDatabases(project: string) {
  const query = useQuery(databasesQuery);
  return query.data?.filter((database) => database.project === project).map((database) => database.name) ?? [];
}

/** The data volumes to leave out: those of one VM, or of the project. */
export function ExcludedVolumes({
  project,
  vm,
  ...field
}: {
  project: string;
  vm?: string;
  value: string[];
  onChange: (names: string[]) => void;
}) {
  const volumes = useQuery(volumesQuery(project)).data?.filter(
    (volume) => !volume.snapshot && (vm === undefined || volume.vm === vm),
  );
  const options = [...new Set([...(volumes ?? []).map((volume) => volume.name), ...field.value])];
  return options.length > 0 && <CheckboxGroup label="Exclude volumes" options={options} {...field} />;
}

export const backupParams = (project: string, { id, target, from_vm }: Backup) => ({
  path: { project, backup: id },
  query: { target, from_vm },
});

/** A backup target, which need not be chosen if there is only one. */
export function TargetSelect({
  project,
  ...field
}: {
  project?: string;
  value: string;
  onChange: (target: string) => void;
}) {
  const query = useQuery(targetsQuery(project));
  const only = query.data?.length === 1 ? query.data[0] : undefined;
  return (
    <NameSelect
      label="Target"
      query={query}
      optional={only && !field.value ? `Default (${only.name})` : undefined}
      {...field}
    />
  );
}

export function CopyTargetSelect({
  project,
  ...field
}: {
  project: string;
  value: string;
  onChange: (target: string) => void;
}) {
  return <NameSelect label="Copy to" query={useQuery(targetsQuery(project))} optional="No copies" {...field} />;
}

export function BackUpDialog({ project, vm: given = '', onClose }: { project: string; vm?: string } & Closable) {
  const { values, bind } = useForm({
    vm: given,
    target: '',
    description: '',
    full: false,
    exclude_volumes: [] as string[],
  });
  const { vm, target, description, full } = values;
  return (
    <FormDialog
      title={given ? `Back up ${given}` : 'Back up a VM'}
      submitLabel="Back up"
      onClose={onClose}
      cli={cli(
        'backup',
        'create',
        vm,
        flag('target', target),
        flag('description', description),
        flag('full', full),
        flag('exclude-volume', values.exclude_volumes),
        flag('project', project),
      )}
      onSubmit={async () => {
        const job = await unwrap(
          vmc.POST('/v1/projects/{project}/backups', {
            params: inPath(project),
            body: { ...values, target: target || undefined },
          }),
        );
        trackOperation(project, job.operation, `Back up ${vm}`);
      }}
    >
      {!given && <VmSelect project={project} {...bind('vm')} />}
      <TargetSelect project={project} {...bind('target')} />
      <TextField label="Description" {...bind('description')} />
      <ExcludedVolumes project={project} vm={vm} {...bind('exclude_volumes')} />
      <Checkbox
        label="Read the whole disks"
        hint="Otherwise only the changes since the last backup are read."
        {...bind('full')}
      />
    </FormDialog>
  );
}

export function VerifyBackup({ project, backup, onClose }: Props) {
  const [boot, setBoot] = useState(false);
  return (
    <FormDialog
      title={`Verify backup of ${subjectOf(backup)}`}
      description="Reads all of its data and compares the checksums."
      submitLabel="Verify"
      onClose={onClose}
      cli={cli(
        'backup',
        'verify',
        backup.id,
        flag('target', backup.target),
        flag('boot', boot),
        flag('project', project),
      )}
      onSubmit={async () => {
        const job = await unwrap(
          vmc.POST('/v1/projects/{project}/backups/{backup}/verify', {
            params: backupParams(project, backup),
            body: { boot },
          }),
        );
        trackOperation(project, job.operation, `Verify backup of ${subjectOf(backup)}`);
      }}
    >
      {!backup.database && (
        <Checkbox
          label="Also boot it"
          hint="In a temporary VM without network access."
          value={boot}
          onChange={setBoot}
        />
      )}
    </FormDialog>
  );
}

export function RestoreBackup({ project, backup, onClose }: Props) {
  const { values, bind } = useForm({
    mode: 'new',
    name: `${backup.vm.slice(0, 54)}-restored`,
    start: false,
    network: '',
    storage: '',
    anyNode: false,
  });
  const { start, network, storage, anyNode } = values;
  const overwrite = values.mode === 'overwrite';
  const name = overwrite ? backup.vm : values.name;
  const more = useSettings<Vmc['BackupRestore']>({
    pool: { label: 'Storage pool', narrow: true, placeholder: 'As in the backup' },
    security_groups: {
      label: 'Security groups',
      kind: 'list',
      narrow: true,
      placeholder: 'As in the backup',
      flag: 'security-group',
    },
    shared_network: !network && { label: 'Use the shared network', kind: 'checkbox' },
    new_identity: {
      label: 'New identity',
      kind: 'checkbox',
      hint: 'A new instance ID and UUID, so that cloud-init runs again.',
    },
    skip_damaged: {
      label: 'Skip damaged parts',
      kind: 'checkbox',
      hint: 'Lost ranges become zeroes. The operation lists them.',
    },
  });
  const taken = new Date(backup.created_at).toLocaleString();
  async function restore() {
    const body = {
      name,
      overwrite,
      start,
      network: network || undefined,
      volume_class: storage || undefined,
      any_node: anyNode,
      ...more.values,
    };
    const job = await unwrap(
      vmc.POST('/v1/projects/{project}/backups/{backup}/restore', { params: backupParams(project, backup), body }),
    );
    if (job.warnings?.length) toast.error(`${name} will differ from the backup`, job.warnings.join('; '));
    trackOperation(project, job.operation, `Restore ${name}`);
  }
  const options = [
    flag('overwrite', overwrite),
    start ? '--start' : '--no-start',
    flag('network', network),
    flag('volume-class', storage),
    flag('any-node', anyNode),
    more.flags,
  ];
  return (
    <ConfirmDialog
      title={`Restore ${backup.vm}`}
      description={`From the backup of ${taken}.`}
      submitLabel="Restore"
      onClose={onClose}
      danger={overwrite}
      toTrash
      loses={overwrite ? [`All changes to the disks and settings of ${name} since ${taken}`] : []}
      typeToConfirm={overwrite ? name : undefined}
      cli={cli(
        'vm',
        'restore',
        backup.id,
        flag('target', backup.target),
        flag('from-vm', backup.from_vm),
        flag('name', name),
        options,
        flag('project', project),
      )}
      onSubmit={restore}
    >
      <RadioGroup
        label="Restore as"
        options={[
          { value: 'new', label: 'A new VM' },
          { value: 'overwrite', label: 'In place' },
        ]}
        {...bind('mode')}
      />
      {!overwrite && <NameField {...bind('name')} />}
      <Checkbox label="Start the VM afterwards" {...bind('start')} />
      <Advanced>
        <NetworkField project={project} placeholder="As in the backup" {...bind('network')} />
        <SelectField
          label="Storage class of volumes"
          placeholder="As in the backup"
          options={CLASSES}
          {...bind('storage')}
        />
        {more.fields}
        <Checkbox
          label="Restore on any node"
          hint="Ignore the node labels, features, CPU model and machine type that the VM required."
          {...bind('anyNode')}
        />
      </Advanced>
    </ConfirmDialog>
  );
}
