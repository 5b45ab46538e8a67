import { Play, RotateCw, Square, Trash2 } from 'lucide-react';
import { vmc } from '../../api/client';
import { refresh } from '../../api/queries';
import { ConfirmDialog, FormDialog, openDialog, toast, type Actions } from '../../kit';
import { formatBytes, plural } from '../../lib/format';
import { about, command, isOff, type Vm } from './vm';

const CONCURRENCY = 4;
const MAX_NAMED = 8;

function abridge(items: string[], separator: string, prefix = ''): string {
  const rest = items.length - MAX_NAMED;
  return [...items.slice(0, MAX_NAMED), ...(rest > 0 ? [`${prefix}and ${rest} more`] : [])].join(separator);
}

/** Sends one request per VM. A failure does not stop the others. */
async function applyToAll(verb: string, vms: Vm[], request: (vm: Vm) => Promise<unknown>) {
  const progress = toast.progress(`${verb} ${plural(vms.length, 'VM')}`);
  const queue = vms.values();
  const failures: string[] = [];
  let sent = 0;
  async function work() {
    for (const vm of queue) {
      await request(vm).catch((error: Error) => failures.push(`\`${vm.name}\`: ${error.message}`));
      progress.update(`${++sent} of ${vms.length} requested`);
    }
  }
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
  if (failures.length === 0) progress.done('Requested');
  else progress.fail(`${failures.length} of ${vms.length} failed. ${abridge(failures, '; ')}`);
  void refresh();
}

export function bulkActions(selected: Vm[], clear: () => void): Actions {
  const on = selected.filter((vm) => !isOff(vm));
  const off = selected.filter((vm) => isOff(vm) || vm.state === 'failed');
  const dialog = (verb: string, vms: Vm[], request: (vm: Vm) => Promise<unknown>) => ({
    title: `${verb} ${plural(vms.length, 'VM')}?`,
    description: abridge(
      vms.map((vm) => vm.name),
      ', ',
    ),
    submitLabel: verb,
    cli: abridge(
      vms.map((vm) => command(vm, 'vm', verb.toLowerCase(), vm.name)),
      '\n',
      '# ',
    ),
    onSubmit() {
      clear();
      void applyToAll(verb, vms, request);
    },
  });
  const ask =
    (...args: Parameters<typeof dialog>) =>
    () =>
      openDialog((close) => <FormDialog {...dialog(...args)} onClose={close} />);
  const diskBytes = selected.reduce((sum, vm) => sum + vm.disk_bytes, 0);
  return [
    {
      label: 'Start',
      icon: Play,
      permission: 'vmc.vm.start',
      disabled: off.length === 0 && 'All are running',
      run: ask('Start', off, (vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/start', about(vm))),
    },
    {
      label: 'Stop',
      icon: Square,
      permission: 'vmc.vm.stop',
      disabled: on.length === 0 && 'All are stopped',
      run: ask('Stop', on, (vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/stop', { ...about(vm), body: {} })),
    },
    {
      label: 'Reboot',
      icon: RotateCw,
      permission: 'vmc.vm.stop',
      disabled: on.length === 0 && 'All are stopped',
      run: ask('Reboot', on, (vm) => vmc.POST('/v1/projects/{project}/vms/{vm}/reboot', { ...about(vm), body: {} })),
    },
    {
      label: 'Delete',
      icon: Trash2,
      danger: true,
      permission: 'vmc.vm.delete',
      run: () =>
        openDialog((close) => (
          <ConfirmDialog
            {...dialog('Delete', selected, (vm) => vmc.DELETE('/v1/projects/{project}/vms/{vm}', about(vm)))}
            loses={[`Their root disks (${formatBytes(diskBytes)}) and snapshots`, 'Their addresses and DNS names']}
            toTrash typeToConfirm={`delete ${selected.length}`}
            onClose={close}
          />
        )),
    },
  ];
}
