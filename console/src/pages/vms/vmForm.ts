// The values of the form that creates a VM, and the request, command and Terraform block that they stand for.
import type { Vmc } from '../../api/client';
import { flag, terraform, type Word } from '../../lib/command';
import { GIB, MIB, sizeArgument } from '../../lib/format';
import { pairs } from '../shared';
import { canRun, containerRequest, runCommand, type ContainerForm } from './containerForm';
import { isContainerImage, isIso } from './queries';
import { command, type Vm } from './vm';

export const RESTART_POLICIES = ['on-failure', 'always', 'never'] as const;
export const HA_HINT = 'Restart on another node if its node fails. A local root disk is then recreated from the image.';
export const GROUP_REQUIRED = 'Select a security group. To admit nothing, use a group without ingress rules.';

export const wholeMib = (bytes: number) => Math.ceil(bytes / MIB) * MIB;

export const sshKeyLines = (text: string) =>
  text
    .split('\n')
    .map((line) => line.trim())
    .filter(Boolean);

export const VOLUME_PREFIX = 'volume:';

export interface VmForm {
  name: string;
  /** An image, or `VOLUME_PREFIX` and a volume. */
  image: string;
  secondIso: string;
  /** Sizes in GiB. */
  dataDisks: (number | undefined)[];
  address: string;
  mac: string;
  /** The pool to allocate a floating IP from, if any. */
  ipPool: string;
  password: string;
  description: string;
  start: boolean;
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

  sshKeys: string;
  userData: string;
  labels: [string, string][];
  os: Vmc['GuestOs'] | '';

  restart: Vmc['RestartPolicy'];
  ha: boolean;
  protect: boolean;
  /** In hours. */
  ttl?: number;

  kernel: string;
  container: ContainerForm;
}

/** What the image asks for, else enough for an installer, a cloud image or a minimal image. */
export function suggestedSize(image: Vmc['ProjectImage'] | undefined, os: VmForm['os']) {
  if (isContainerImage(image)) return { vcpus: 1, memory: 256, disk: 1 };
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

/** A JSON string is also a YAML string. */
const passwordConfig = (password: string) =>
  `#cloud-config\npassword: ${JSON.stringify(password)}\nchpasswd: { expire: false }\n`;

export function createRequest(
  form: VmForm,
  image: Vmc['ProjectImage'] | undefined,
  settings: Vmc['VmSettings'],
  rootDisk: Vmc['DiskOptions'],
): Vmc['VmCreate'] {
  const boot_volume = form.image.startsWith(VOLUME_PREFIX) ? form.image.slice(VOLUME_PREFIX.length) : undefined;
  const nic = { index: 0, address: form.address.trim() || undefined, mac: form.mac.trim() || undefined };
  // Disks in the request would replace those of an appliance.
  const addsDisks = form.dataDisks.length > 0 && !image?.defaults?.data_disks?.length;
  const request = {
    name: form.name,
    description: form.description || undefined,
    ...(boot_volume
      ? { boot_volume }
      : {
          image: isIso(image) ? undefined : form.image,
          disk_bytes: form.disk && wholeMib(form.disk * GIB),
          volume_class: form.volumeClass || undefined,
          pool: (!form.volumeClass && form.pool) || undefined,
        }),
    cdroms: [isIso(image) ? form.image : '', form.secondIso].filter(Boolean),
    data_disks: addsDisks ? form.dataDisks.map((size = 0) => ({ size_bytes: wholeMib(size * GIB) })) : undefined,
    disks: Object.keys(rootDisk).length > 0 ? [rootDisk] : undefined,
    vcpus: form.vcpus,
    memory_bytes: form.memory && form.memory * MIB,
    network: form.network || undefined,
    nics: nic.address || nic.mac ? [nic] : undefined,
    security_groups: form.securityGroups.join() === 'default' ? [] : form.securityGroups,
    groups: form.placementGroups,
    ssh_keys: sshKeyLines(form.sshKeys),
    user_data: form.userData || (form.password ? passwordConfig(form.password) : undefined),
    labels: Object.fromEntries(form.labels),
    restart: form.restart === 'on-failure' ? undefined : form.restart,
    ha: form.ha || undefined,
    start: form.start,
    settings: { ...settings, os: form.os || undefined, deletion_protection: form.protect || undefined },
    kernel: form.kernel || undefined,
    ttl_s: form.ttl && Math.ceil(form.ttl * 3600),
  };
  if (!isContainerImage(image)) return request;
  // The form keeps the values of the fields that it hides for a container.
  return {
    ...request,
    volume_class: undefined,
    pool: form.pool || undefined,
    cdroms: undefined,
    data_disks: undefined,
    ssh_keys: undefined,
    user_data: undefined,
    settings: { ...request.settings, os: undefined },
    hypervisor: form.container.hypervisor,
    container: containerRequest(form.container),
  };
}

export const optionalSize = (bytes?: number | null) => (bytes ? sizeArgument(bytes) : undefined);

const runFlags = (vm: Vmc['VmCreate']) => [
  flag('cpus', vm.vcpus),
  flag('memory', optionalSize(vm.memory_bytes)),
  flag('disk', optionalSize(vm.disk_bytes)),
  flag('network', vm.network),
  flag('security-group', vm.security_groups),
  flag('label', pairs(Object.entries(vm.labels ?? {}))),
  flag('restart', vm.restart),
  flag('kernel', vm.kernel),
  flag('ttl', vm.ttl_s && `${vm.ttl_s}s`),
];

/** `profileKeys` are the keys that the CLI installs by default; `flags` are those of the tables in settings.ts. */
export function createCommand(project: string, vm: Vmc['VmCreate'], profileKeys: string, flags: Word) {
  if (vm.container) return canRun(vm) ? runCommand(project, vm, [runFlags(vm), flags]) : undefined;
  const keys = vm.ssh_keys?.join('\n');
  return command(
    { project },
    ['vm', 'create', vm.name || 'NAME'],
    flag('image', vm.image),
    flag('boot-volume', vm.boot_volume),
    flag('cdrom', vm.cdroms),
    flag('cpus', vm.vcpus),
    flag('memory', optionalSize(vm.memory_bytes)),
    flag('disk', optionalSize(vm.disk_bytes)),
    flag(
      'data-disk',
      vm.data_disks?.map((disk) => optionalSize(disk.size_bytes)),
    ),
    flag('volume-class', vm.volume_class),
    flag('pool', vm.pool),
    flag('network', vm.network),
    flag('address', vm.nics?.[0]?.address),
    flag('mac', vm.nics?.[0]?.mac),
    flag('security-group', vm.security_groups),
    flag('group', vm.groups),
    keys !== profileKeys && (keys ? flag('ssh-key', 'ssh-keys.pub') : '--no-ssh-keys'),
    flag('user-data', vm.user_data && 'user-data.yaml'),
    flag('label', pairs(Object.entries(vm.labels ?? {}))),
    flag('description', vm.description),
    flag('os', vm.settings?.os),
    flags,
    flag('restart', vm.restart),
    flag('ha', vm.ha),
    flag('deletion-protection', vm.settings?.deletion_protection),
    flag('kernel', vm.kernel),
    flag('ttl', vm.ttl_s && `${vm.ttl_s}s`),
    flag('no-start', !vm.start),
  );
}

/** Returns the entries of `disk_options`, or nothing if no disk has options. */
function diskOptions(disks: Vmc['DiskOptions'][] = []) {
  const all = disks.map(({ boot_index, max_iops, max_bytes_per_second }) => ({
    boot_index,
    max_iops,
    max_bytes_per_second,
  }));
  return all.some((disk) => Object.values(disk).some(Boolean)) ? all : undefined;
}

export function vmBlock(project: string, vm: Vmc['VmCreate']) {
  const { max_memory_bytes, nic_devices, no_cloud_init, start_delay_s, shutdown_timeout_s, ...sameNames } =
    vm.settings ?? {};
  const primaryNic = nic_devices?.find(({ index }) => index === 0);
  return terraform('hearth_vm', vm.name, {
    project,
    name: vm.name,
    description: vm.description,
    image: vm.image,
    boot_volume: vm.boot_volume,
    cdroms: vm.cdroms,
    vcpus: vm.vcpus,
    memory: optionalSize(vm.memory_bytes),
    disk_size: optionalSize(vm.disk_bytes),
    data_disks: vm.data_disks?.map((disk) => optionalSize(disk.size_bytes)),
    disk_options: diskOptions(vm.disks),
    volume_class: vm.volume_class,
    pool: vm.pool,
    network: vm.network,
    address: vm.nics?.[0]?.address,
    mac: vm.nics?.[0]?.mac,
    nic_pci_address: primaryNic?.pci_address,
    nic_boot_index: primaryNic?.boot_index,
    security_groups: vm.security_groups,
    placement_groups: vm.groups,
    node_selector: vm.node_selector,
    hypervisor: vm.hypervisor,
    kernel: vm.kernel,
    ttl: vm.ttl_s,
    container: Object.values(vm.container ?? {}).some(Boolean) ? vm.container : undefined,
    ssh_keys: vm.ssh_keys,
    user_data: vm.user_data,
    labels: vm.labels,
    restart_policy: vm.restart,
    ha: vm.ha || undefined,
    running: vm.start ? undefined : false,
    ...sameNames,
    max_memory: optionalSize(max_memory_bytes),
    cloud_init: no_cloud_init == null ? undefined : !no_cloud_init,
    start_delay: start_delay_s,
    shutdown_timeout: shutdown_timeout_s,
  });
}

/** The block of an existing VM after `changes`, in which undefined fields stay as they are. */
export function changedVmBlock(vm: Vm, changes: Partial<Vmc['VmCreate']>) {
  const defined = (fields?: object | null) =>
    Object.fromEntries(Object.entries(fields ?? {}).filter(([, value]) => value !== undefined));
  const isBorrowed = !!vm.boot_volume && !vm.owns_boot_volume;
  const block = vmBlock(vm.project, {
    ...vm,
    ...(isBorrowed
      ? { image: undefined, disk_bytes: undefined, volume_class: undefined, pool: undefined }
      : { boot_volume: undefined }),
    cdroms: vm.cdroms?.map(({ image }) => image),
    nics: undefined,
    kernel: undefined,
    container: undefined,
    start: vm.desired_power === 'on',
    ...defined(changes),
    settings: { ...vm.settings, ...defined(changes.settings) },
  });
  // The API does not tell how a managed VM's block has set these. A difference would clear them, or replace the VM.
  const unknown = [
    'image',
    'data_disks',
    'clone',
    'clone_snapshot',
    ...(vm.container ? ['container'] : []),
    ...(vm.expires_at ? ['ttl'] : []),
    ...(changes.ssh_keys ? [] : ['ssh_keys']),
    ...(changes.user_data ? [] : ['user_data', 'user_data_base64']),
  ];
  return block.replace(/}$/, `\n  lifecycle {\n    ignore_changes = [${unknown.join(', ')}]\n  }\n}`);
}
