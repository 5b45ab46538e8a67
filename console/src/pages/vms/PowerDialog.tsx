import { vmc } from '../../api/client';
import { ConfirmDialog, FormDialog } from '../../kit';
import type { VmDialogProps } from './dialogs';
import { about, command, track, type Vm } from './vm';

const CHANGES = {
  stop: {
    verb: 'Stop',
    words: ['stop'],
    description: 'The guest is asked to shut down, and is powered off after 60 seconds.',
    send: (vm: Vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/stop', { ...about(vm), body: {} }),
  },
  reboot: {
    verb: 'Reboot',
    words: ['reboot'],
    description: 'The guest shuts down, and starts again with its pending changes.',
    send: (vm: Vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/reboot', { ...about(vm), body: {} }),
  },
  unrescue: {
    verb: 'Unrescue',
    words: ['unrescue'],
    description: 'The rescue system shuts down, and the VM boots from its root disk.',
    send: (vm: Vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/unrescue', about(vm)),
  },
  reset: {
    verb: 'Reset',
    words: ['reset'],
    description: 'The guest restarts at once, without shutting down.',
    send: (vm: Vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/reset', about(vm)),
  },
  powerOff: {
    verb: 'Power off',
    words: ['stop', '--force'],
    description: 'The guest stops at once, without shutting down.',
    send: (vm: Vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/stop', { ...about(vm), body: { force: true } }),
  },
};

export type PowerChange = keyof typeof CHANGES;

export function PowerDialog({ vm, change, onClose }: VmDialogProps & { change: PowerChange }) {
  const { verb, words, description, send } = CHANGES[change];
  const props = {
    title: `${verb} ${vm.name}?`,
    description,
    submitLabel: verb,
    cli: command(vm, 'vm', words, vm.name),
    onSubmit: () => track(vm, `${verb} ${vm.name}`, send(vm)),
    onClose,
  };
  const isAbrupt = change === 'reset' || change === 'powerOff';
  return isAbrupt ? (
    <ConfirmDialog {...props} loses={['Whatever the guest has not yet written to disk']} />
  ) : (
    <FormDialog {...props} />
  );
}
