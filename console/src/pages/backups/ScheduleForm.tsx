import { useQuery } from '@tanstack/react-query';
import { vmc, type Vmc } from '../../api/client';
import { vmsQuery } from '../../api/queries';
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
import { cli, flag } from '../../lib/command';
import { boolFlag, inPath, pairs, projectPath, type Closable } from '../shared';
import { TargetSelect } from './forms';
import { DEFAULT_RETENTION, RetentionField, WhenField, retentionFlags, withZeros } from './retention';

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
    by: !existing || existing.selection.all ? 'all' : existing.selection.vms?.length ? 'vms' : 'labels',
    vms: existing?.selection.vms ?? [],
    labels: Object.entries(existing?.selection.labels ?? {}),
    retention: existing?.retention ?? DEFAULT_RETENTION,
    verify: existing?.verify ?? false,
  });
  const { name, schedule, target, by, verify } = values;
  const retention = existing ? withZeros(values.retention) : values.retention;
  const known = useQuery(vmsQuery(project)).data ?? [];
  const vms = by === 'vms' ? values.vms : [];
  const labels = by === 'labels' ? values.labels : [];
  const body = {
    schedule,
    target: target || undefined,
    selection: { all: by === 'all', vms, labels: Object.fromEntries(labels) },
    retention,
    verify,
  };
  const options = [
    flag('schedule', schedule),
    flag('target', target),
    flag('all', by === 'all'),
    flag('vm', vms),
    flag('label', pairs(labels)),
    retentionFlags(retention),
    (verify || existing) && boolFlag('verify', verify),
  ];
  async function save() {
    if (existing)
      return vmc.PATCH('/v1/projects/{project}/backup-schedules/{schedule}', {
        params: { path: { project, schedule: name } },
        body,
      });
    await vmc.POST('/v1/projects/{project}/backup-schedules', { params: inPath(project), body: { name, ...body } });
    go(`${projectPath(project, 'backups')}?tab=schedules`);
  }
  return (
    <FormDialog
      title={existing ? `Edit schedule ${name}` : 'Create backup schedule'}
      submitLabel={existing ? 'Save' : 'Create schedule'}
      onClose={onClose}
      cli={cli('backup', 'schedule', existing ? 'update' : 'create', name, options, flag('project', project))}
      onSubmit={save}
    >
      {!existing && <NameField {...bind('name')} />}
      <FieldRow>
        <WhenField {...bind('schedule')} />
        <TargetSelect project={project} {...bind('target')} />
      </FieldRow>
      <RadioGroup label="VMs" options={SELECTIONS} {...bind('by')} />
      {by === 'labels' && <LabelsField label="With all of these labels" {...bind('labels')} />}
      {by === 'vms' && (
        <CheckboxGroup
          label="These VMs"
          options={[...new Set([...known.map((vm) => vm.name), ...values.vms])]}
          {...bind('vms')}
        />
      )}
      <RetentionField {...bind('retention')} />
      <Checkbox label="Verify each backup" hint="Before older ones are deleted." {...bind('verify')} />
    </FormDialog>
  );
}
