import { useState } from 'react';
import { vmc } from '../../api/client';
import { FormDialog, Loaded, SelectField } from '../../kit';
import { flag } from '../../lib/command';
import type { VmDialogProps } from './dialogs';
import { Placement, useExplanation } from './Placement';
import { about, command, track } from './vm';

export function MigrateDialog({ vm, onClose }: VmDialogProps) {
  const [to, setTo] = useState('');
  const explanation = useExplanation(vm);
  const others = explanation.data?.nodes.filter(({ current }) => !current) ?? [];
  return (
    <FormDialog
      title={`Migrate ${vm.name}`}
      description={
        vm.state === 'running'
          ? 'The guest keeps running while its memory and local disks are copied.'
          : 'Its local disks are copied to the other node.'
      }
      submitLabel="Migrate"
      cli={command(vm, 'vm', 'migrate', vm.name, flag('to', to))}
      onSubmit={() =>
        track(
          vm,
          `Migrate ${vm.name}`,
          vmc.POST('/v1/projects/{project}/vms/{vm}/migrate', { ...about(vm), body: { to: to || undefined } }),
        )
      }
      onClose={onClose}
    >
      <SelectField
        label="Target node"
        placeholder="Let the scheduler choose"
        options={others.map(({ node, fits }) => ({ value: node, label: node, disabled: !fits }))}
        value={to}
        onChange={setTo}
      />
      <Loaded query={explanation}>{(data) => <Placement explanation={{ ...data, quota: undefined }} />}</Loaded>
    </FormDialog>
  );
}
