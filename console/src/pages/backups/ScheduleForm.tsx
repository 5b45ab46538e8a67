import { useQuery } from '@tanstack/react-query';
import { vmc, type Vmc } from '../../api/client';
import { vmsQuery } from '../../api/queries';
import { ifMatch } from '../../api/versions';
import {
  Checkbox,
  CheckboxGroup,
  FieldRow,
  FormDialog,
  LabelsField,
  NameField,
  RadioGroup,
  useForm,
  useGo,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { boolFlag, inPath, pairs, projectPath, type Closable } from '../shared';
import { CopyTargetSelect, ExcludedVolumes, TargetSelect, useDatabases } from './forms';
import { DEFAULT_RETENTION, RESTORE_WARNING, RetentionField, WhenField, retentionFlags, withZeros } from './retention';

const KINDS = [
  { value: 'vms', label: 'VM backups' },
  { value: 'snapshots', label: 'VM snapshots' },
  { value: 'databases', label: 'Database backups' },
];

const SELECTIONS = [
  { value: 'all', label: 'All VMs' },
  { value: 'labels', label: 'By label' },
  { value: 'vms', label: 'By name' },
];

/** Creates a schedule, or edits `existing`. */
export function ScheduleForm({
  project,
  existing,
  onClose,
}: { project: string; existing?: Vmc['BackupSchedule'] } & Closable) {
  const go = useGo();
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    schedule: existing?.schedule ?? 'daily 02:30',
    target: existing?.target ?? '',
    copyTarget: existing?.copy_target ?? '',
    by: !existing || existing.selection.all ? 'all' : existing.selection.vms?.length ? 'vms' : 'labels',
    vms: existing?.selection.vms ?? [],
    labels: Object.entries(existing?.selection.labels ?? {}),
    retention: existing?.retention ?? DEFAULT_RETENTION,
    setsRetention: !existing?.keep_all_before,
    kind: existing?.snapshot ? 'snapshots' : existing?.selection.databases ? 'databases' : 'vms',
    databases: existing?.selection.databases ?? [],
    excluded: existing?.exclude_volumes ?? [],
    verify: existing?.verify ?? false,
  });
  const { name, schedule, kind } = values;
  const snapshot = kind === 'snapshots';
  const [target, verify] = snapshot ? ['', false] : [values.target, values.verify];
  const copyTarget = snapshot ? '' : values.copyTarget;
  const endsCopying = !!existing?.copy_target && !copyTarget;
  const [by, databases] = kind === 'databases' ? [kind, values.databases] : [values.by, undefined];
  const excluded = kind === 'vms' ? values.excluded : [];
  const knownDatabases = useDatabases(project);
  const retention = existing ? withZeros(values.retention) : values.retention;
  const known = useQuery(vmsQuery(project)).data ?? [];
  const vms = by === 'vms' ? values.vms : [];
  const labels = by === 'labels' ? values.labels : [];
  const body = {
    schedule,
    target: target || undefined,
    copy_target: endsCopying ? '' : copyTarget || undefined,
    selection: { all: by === 'all', vms, labels: Object.fromEntries(labels), databases },
    exclude_volumes: excluded,
    retention: values.setsRetention ? retention : {},
    verify,
  };
  const options = [
    flag('schedule', schedule),
    flag('target', target),
    flag('copy-target', copyTarget),
    flag('no-copy-target', endsCopying),
    flag('all', by === 'all'),
    flag('vm', vms),
    flag('label', pairs(labels)),
    flag('database', databases),
    flag('snapshot', snapshot && !existing),
    flag('exclude-volume', excluded),
    flag('all-volumes', !!existing?.exclude_volumes && excluded.length === 0),
    retentionFlags(body.retention),
    (verify || existing) && boolFlag('verify', verify),
  ];
  async function save() {
    if (existing)
      return vmc.PATCH('/v1/projects/{project}/backup-schedules/{schedule}', {
        params: { path: { project, schedule: name } },
        headers: ifMatch(existing),
        body,
      });
    await vmc.POST('/v1/projects/{project}/backup-schedules', {
      params: inPath(project),
      body: { name, snapshot, ...body },
    });
    go(`${projectPath(project, 'backups')}?tab=schedules`);
  }
  return (
    <FormDialog
      title={existing ? `Edit schedule ${name}` : 'Create backup schedule'}
      submitLabel={existing ? 'Save' : 'Create schedule'}
      onClose={onClose}
      cli={cli('backup', 'schedule', existing ? 'update' : 'create', name, options, flag('project', project))}
      terraform={terraform('hearth_backup_schedule', name, {
        project,
        name,
        schedule,
        target,
        copy_target: copyTarget,
        snapshot: snapshot || undefined,
        enabled: existing?.enabled === false ? false : undefined,
        all_vms: by === 'all' || undefined,
        vms,
        labels: body.selection.labels,
        databases,
        exclude_volumes: excluded,
        verify: verify || undefined,
        ...Object.fromEntries(Object.entries(retention).filter(([, count]) => count)),
      })}
      onSubmit={save}
    >
      {!existing && <NameField {...bind('name')} />}
      {!existing && <RadioGroup label="Takes" options={KINDS} {...bind('kind')} />}
      <FieldRow>
        <WhenField {...bind('schedule')} />
        {!snapshot && <TargetSelect project={project} {...bind('target')} />}
      </FieldRow>
      {!snapshot && <CopyTargetSelect project={project} {...bind('copyTarget')} />}
      {databases ? (
        <CheckboxGroup
          label="Databases"
          options={[...new Set([...knownDatabases, ...databases])]}
          {...bind('databases')}
        />
      ) : (
        <RadioGroup label="VMs" options={SELECTIONS} {...bind('by')} />
      )}
      {by === 'labels' && <LabelsField label="With all of these labels" {...bind('labels')} />}
      {by === 'vms' && (
        <CheckboxGroup
          label="These VMs"
          options={[...new Set([...known.map((vm) => vm.name), ...values.vms])]}
          {...bind('vms')}
        />
      )}
      {kind === 'vms' && <ExcludedVolumes project={project} {...bind('excluded')} />}
      {existing?.keep_all_before && (
        <Checkbox label="Set the retention again" hint={RESTORE_WARNING} {...bind('setsRetention')} />
      )}
      {values.setsRetention && <RetentionField {...bind('retention')} />}
      {!snapshot && <Checkbox label="Verify each backup" hint="Before older ones are deleted." {...bind('verify')} />}
    </FormDialog>
  );
}
