export function HardwareDialog({ vm, onClose }: VmDialogProps) {
  return (
    <SettingsDialog<Vmc['VmSettings']> title={`Hardware of ${vm.name}`}
      description="Changes apply at its next start or reboot. The guest needs drivers for what you choose, and may not boot with another firmware."
      submitLabel="Save" wide isEdit onClose={onClose} settings={useHardware(vm.project)} initial={vm.settings ?? {}}
      cli={({ changeFlags }) => command(vm, 'vm', 'update', vm.name, changeFlags)}
      terraform={({ changes }) => changedVmBlock(vm, { settings: changes })}
      onSubmit={({ changes }) => track(vm, `Update ${vm.name}`, vmc.PATCH('/v1/projects/{project}/vms/{vm}', { ...about(vm), headers: ifMatch(vm), body: { settings: changes } as Vmc['VmUpdate'] }))} />
  );
}
