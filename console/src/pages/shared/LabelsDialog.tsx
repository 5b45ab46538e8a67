import { FormDialog, LabelsField, useForm } from '../../kit';
import { cli, flag, type Word } from '../../lib/command';
import type { Closable } from './dialogs';

type Labels = Record<string, string>;
export type LabelPatch = Record<string, string | null>;

/** The merge patch that turns `old` into the pairs of a `LabelsField`, and the CLI's options for it. */
export function labelChanges(old: Labels, pairs: [string, string][]) {
  const labels = Object.fromEntries(pairs.map(([key, value]) => [key.toLowerCase(), value]));
  const set = Object.entries(labels).filter(([key, value]) => old[key] !== value);
  const removed = Object.keys(old).filter((key) => !Object.hasOwn(labels, key));
  const patch: LabelPatch = Object.fromEntries([...set, ...removed.map((key) => [key, null])]);
  const assignments = set.map((pair) => pair.join('='));
  return {
    labels,
    patch: set.length + removed.length > 0 ? patch : undefined,
    flags: [flag('label', assignments), flag('remove-label', removed)],
  };
}

export interface LabelsDialogProps extends Closable {
  resource: { name: string; labels?: Labels | null };
  /** The CLI's `update` command for the resource, if that takes `--label`. */
  command?: Word;
  update: (body: { labels: LabelPatch }) => Promise<unknown>;
}

export function LabelsDialog({ resource, command, update, onClose }: LabelsDialogProps) {
  const { values, bind } = useForm({ labels: Object.entries(resource.labels ?? {}) });
  const { patch, flags } = labelChanges(resource.labels ?? {}, values.labels);
  return (
    <FormDialog
      title={`Labels of ${resource.name}`}
      submitLabel="Save"
      disabled={!patch}
      cli={command ? cli(command, flags) : undefined}
      onSubmit={() => update({ labels: patch ?? {} })}
      onClose={onClose}
    >
      <LabelsField label="Labels" {...bind('labels')} />
    </FormDialog>
  );
}
