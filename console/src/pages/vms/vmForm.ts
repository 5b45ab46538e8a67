// The values of the form that creates a VM, and the request, command and Terraform block that they stand for.
import type { Vmc } from '../../api/client';
import { flag, terraform } from '../../lib/command';
import { GIB, MIB, sizeArgument } from '../../lib/format';
import { isIso } from './queries';
import { command } from './vm';

export const RESTART_POLICIES = ['on-failure', 'always', 'never'] as const;
export const HA_HINT = 'Restart on another node if its node fails. A local root disk is then recreated from the image.';
export const GROUP_REQUIRED = 'Select a security group. To admit nothing, use a group without ingress rules.';

export const wholeMib = (bytes: number) => Math.ceil(bytes / MIB) * MIB;

export const sshKeyLines = (text: string) =>
  text
    .split('\n')
    .map((line) => line.trim())
    .filter(Boolean);

export interface VmForm {
  name: string;
  image: string;
  vcpus?: number;
  /** In MiB. */
  memory?: number;
  /** In GiB. */
  disk?: number;
  volumeClass: string;
  pool: string;
  network: string;
  securityGroups: string[];
  placementGroups: string[];
  devices: string[];
  sshKeys: string;
  userData: string;
  labels: [string, string][];
  os: Vmc['GuestOs'] | '';
  firmware: Vmc['Firmware'] | '';
  restart: Vmc['RestartPolicy'];
  ha: boolean;
  protect: boolean;
}

/** What the image asks for, else enough for an installer, a cloud image or a minimal image. */
export function suggestedSize(image: Vmc['ProjectImage'] | undefined, os: VmForm['os']) {
  if (os === 'windows') return { vcpus: 2, memory: 4096, disk: 64 };
  if (isIso(image)) return { vcpus: 2, memory: 2048, disk: 20 };
  const bytes = image?.virtual_size_bytes ?? 0;
  const isMinimal = bytes < GIB;
  return {
    vcpus: image?.defaults?.vcpus ?? 1,
    memory: Math.ceil((image?.defaults?.memory_bytes ?? (isMinimal ? 256 * MIB : GIB)) / MIB),
    disk: isMinimal ? 1 : Math.max(10, Math.ceil(bytes / GIB)),
  };
}

export function createRequest(form: VmForm, image: Vmc['ProjectImage'] | undefined): Vmc['VmCreate'] {
  return {
    name: form.name,
    ...(isIso(image) ? { cdroms: [form.image] } : { image: form.image }),
    vcpus: form.vcpus,
    memory_bytes: form.memory && form.memory * MIB,
    disk_bytes: form.disk && wholeMib(form.disk * GIB),
    volume_class: form.volumeClass || undefined,
    pool: (!form.volumeClass && form.pool) || undefined,
    network: form.network || undefined,
    security_groups: form.securityGroups.join() === 'default' ? [] : form.securityGroups,
    groups: form.placementGroups,
    ssh_keys: sshKeyLines(form.sshKeys),
    user_data: form.userData || undefined,
    labels: Object.fromEntries(form.labels),
    restart: form.restart === 'on-failure' ? undefined : form.restart,
    ha: form.ha || undefined,
    start: true,
    settings: {
      devices: form.devices.length > 0 ? form.devices : undefined,
      os: form.os || undefined,
      firmware: form.firmware || undefined,
      deletion_protection: form.protect || undefined,
    },
  };
}

/** `profileKeys` are the keys that the CLI installs by default. */
export function equivalents(project: string, vm: Vmc['VmCreate'], profileKeys: string) {
  const [memory, disk] = [vm.memory_bytes, vm.disk_bytes].map((bytes) => (bytes ? sizeArgument(bytes) : undefined));
  const keys = vm.ssh_keys?.join('\n');
  const { os, firmware, devices, deletion_protection } = vm.settings ?? {};
  return {
    cli: command(
      { project },
      ['vm', 'create', vm.name || 'NAME'],
      flag('image', vm.image),
      flag('cdrom', vm.cdroms),
      flag('cpus', vm.vcpus),
      flag('memory', memory),
      flag('disk', disk),
      flag('volume-class', vm.volume_class),
      flag('pool', vm.pool),
      flag('network', vm.network),
      flag('security-group', vm.security_groups),
      flag('group', vm.groups),
      keys !== profileKeys && (keys ? flag('ssh-key', 'ssh-keys.pub') : '--no-ssh-keys'),
      flag('user-data', vm.user_data && 'user-data.yaml'),
      flag(
        'label',
        Object.entries(vm.labels ?? {}).map((pair) => pair.join('=')),
      ),
      flag('os', os),
      flag('device', devices),
      flag('firmware', firmware),
      flag('restart', vm.restart),
      flag('ha', vm.ha),
      flag('deletion-protection', deletion_protection),
    ),
    terraform: terraform('hearth_vm', vm.name, {
      project,
      name: vm.name,
      image: vm.image,
      cdroms: vm.cdroms,
      vcpus: vm.vcpus,
      memory,
      disk_size: disk,
      volume_class: vm.volume_class,
      pool: vm.pool,
      network: vm.network,
      security_groups: vm.security_groups,
      placement_groups: vm.groups,
      ssh_keys: vm.ssh_keys,
      user_data: vm.user_data,
      labels: vm.labels,
      os,
      firmware,
      devices,
      restart_policy: vm.restart,
      ha: vm.ha,
      deletion_protection,
    }),
  };
}
