import {
  ArrowRightLeft,
  Copy,
  Cpu,
  Download,
  LifeBuoy,
  Pause,
  Pencil,
  Play,
  Power,
  RefreshCcw,
  RotateCw,
  Square,
  SquareTerminal,
  Trash2,
  Zap,
} from 'lucide-react';
import type { ComponentType } from 'react';
import { serviceUrl, vmc } from '../../api/client';
import { openDialog, useGo, type Action } from '../../kit';
import { downloadFile } from '../shared';
import { CloneDialog, DeleteDialog, editVm, RescueDialog, type VmDialogProps } from './dialogs';
import { EditDialog } from './EditDialog';
import { HardwareDialog } from './HardwareDialog';
import { MigrateDialog } from './MigrateDialog';
import { PowerDialog, type PowerChange } from './PowerDialog';
import { RebuildDialog } from './RebuildDialog';
import { about, isOff, track, vmPage, type Vm } from './vm';

/** Returns a function that lists what can be done to a VM: the usual actions, and the rest. */
export function useVmActions() {
  const go = useGo();
  return (vm: Vm) => {
    const isOn = !isOff(vm);
    const isRunning = vm.state === 'running';
    const open = (Dialog: ComponentType<VmDialogProps>) => () =>
      openDialog((close) => <Dialog vm={vm} onClose={close} />);
    const power = (change: PowerChange) => ({
      permission: 'vmc.vm.stop',
      run: () => openDialog((close) => <PowerDialog vm={vm} change={change} onClose={close} />),
    });
    const start = () => track(vm, `Start ${vm.name}`, vmc.POST('/v1/projects/{project}/vms/{vm}/start', about(vm)));
    const pause = () => track(vm, `Pause ${vm.name}`, vmc.POST('/v1/projects/{project}/vms/{vm}/pause', about(vm)));
    const resume = () => track(vm, `Resume ${vm.name}`, vmc.POST('/v1/projects/{project}/vms/{vm}/resume', about(vm)));
    const main: (Action | false)[] = [
      isRunning && {
        label: 'Open console',
        icon: SquareTerminal,
        permission: 'vmc.vm.console',
        run: () => go(`${vmPage(vm)}?tab=console`),
      },
      (!isOn || vm.state === 'failed') && {
        label: 'Start',
        icon: Play,
        permission: 'vmc.vm.start',
        run: start,
      },
      !!vm.desired_paused && { label: 'Resume', icon: Play, permission: 'vmc.vm.start', run: resume },
      isOn && { label: 'Stop', icon: Square, ...power('stop') },
      { label: 'Edit', icon: Pencil, permission: 'vmc.vm.update', run: () => editVm(vm, EditDialog) },
    ];
    const more: (Action | false)[] = [
      isRunning && { label: 'Reboot', icon: RotateCw, ...power('reboot') },
      isRunning && !vm.desired_paused && { label: 'Pause', icon: Pause, permission: 'vmc.vm.stop', run: pause },
      isRunning && { label: 'Reset', icon: Zap, ...power('reset') },
      vm.state !== 'stopped' && { label: 'Power off', icon: Power, ...power('powerOff') },
      { label: 'Migrate', icon: ArrowRightLeft, permission: 'vmc.vm.start', run: open(MigrateDialog) },
      !vm.container && { label: 'Clone', icon: Copy, permission: 'vmc.vm.create', run: open(CloneDialog) },
      { label: 'Hardware', icon: Cpu, permission: 'vmc.vm.update', run: () => editVm(vm, HardwareDialog) },
      !vm.container && {
        label: 'Export as OVA',
        icon: Download,
        permission: 'vmc.vm.backup',
        run: () =>
          downloadFile(serviceUrl('plasmavmc', `/v1/projects/${vm.project}/vms/${vm.name}/export`), `${vm.name}.ova`),
      },
      vm.rescue_image
        ? { label: 'Leave rescue mode', icon: LifeBuoy, ...power('unrescue'), permission: 'vmc.vm.create' }
        : !vm.container && { label: 'Rescue', icon: LifeBuoy, permission: 'vmc.vm.create', run: open(RescueDialog) },
      !vm.container && {
        label: 'Rebuild',
        icon: RefreshCcw,
        danger: true,
        separated: true,
        permission: 'vmc.vm.delete',
        disabled: !!vm.settings?.deletion_protection && 'Deletion protection is on',
        run: open(RebuildDialog),
      },
      {
        label: 'Delete',
        separated: !!vm.container,
        icon: Trash2,
        danger: true,
        permission: 'vmc.vm.delete',
        disabled: !!vm.settings?.deletion_protection && 'Deletion protection is on',
        run: open(DeleteDialog),
      },
    ];
    return { main: main.filter((action) => !!action), more };
  };
}
