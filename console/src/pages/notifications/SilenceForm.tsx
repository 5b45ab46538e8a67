import { monitor, type Monitor } from '../../api/client';
import { FieldRow, FormDialog, TextField, useForm } from '../../kit';
import { cli, flag } from '../../lib/command';
import type { Closable } from '../shared';

export function SilenceForm({ silence, onClose }: { silence?: Monitor['Silence'] } & Closable) {
  const { values, bind } = useForm({
    hours: silence ? '' : '2',
    check: '',
    node: '',
    project: '',
    comment: silence?.comment ?? '',
  });
  const { hours, check, node, project, comment } = values;
  const duration_s = Number(hours) * 3600;
  const submit = () =>
    silence
      ? monitor.PATCH('/v1/silences/{silence}', {
          params: { path: { silence: silence.id } },
          headers: ifMatch(silence), body: { duration_s: duration_s || undefined, comment },
        })
      : monitor.POST('/v1/silences', {
          body: {
            duration_s,
            comment,
            check: check || undefined,
            node: node || undefined,
            project: project || undefined,
          },
        });
  return (
    <FormDialog
      title={silence ? 'Edit silence' : 'Add silence'}
      submitLabel={silence ? 'Save' : 'Add silence'}
      onClose={onClose}
      onSubmit={submit}
      cli={cli(
        'notification',
        'silence',
        silence ? ['update', silence.id] : 'create',
        flag('duration', hours && `${hours}h`),
        flag('check', check),
        flag('node', node),
        flag('in-project', project),
        silence ? `--comment=${comment}` : flag('comment', comment),
      )}
    >
      <TextField
        label="Hours from now"
        type="number"
        min={1}
        max={8760}
        required={!silence}
        placeholder={silence && 'Unchanged'}
        {...bind('hours')}
      />
      {!silence && (
        <FieldRow>
          <TextField label="Check" placeholder="Any" {...bind('check')} />
          <TextField label="Node" placeholder="Any" {...bind('node')} />
          <TextField label="Project" placeholder="Any" {...bind('project')} />
        </FieldRow>
      )}
      <TextField label="Comment" maxLength={200} {...bind('comment')} />
    </FormDialog>
  );
}
