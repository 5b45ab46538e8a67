// A VM's settings, for the forms that create and change it.
import { useQuery } from '@tanstack/react-query';
import type { Vmc } from '../../api/client';
import { flag } from '../../lib/command';
import { capitalize, formatBytes } from '../../lib/format';
import { boolFlag, listFlag, type Settings } from '../shared';
import { deviceMappingsQuery } from './queries';

const required = 'once-set';
export const BUSES = ['virtio', 'scsi', 'sata', 'pvscsi'];
export const NIC_MODELS = ['virtio', 'e1000', 'e1000e', 'vmxnet3'];
export const SYSTEMS = [
  { value: 'linux', label: 'Linux' },
  { value: 'windows', label: 'Windows' },
  { value: 'other', label: 'Other' },
] as const;

export const HARDWARE: Settings<Vmc['VmSettings']> = {
  os: { label: 'Operating system', options: SYSTEMS, required },
  chipset: { label: 'Chipset', options: ['q35', 'i440fx'], required },
  firmware: {
    label: 'Firmware',
    options: [
      { value: 'bios', label: 'BIOS' },
      { value: 'uefi', label: 'UEFI' },
    ],
    required,
  },
  secure_boot: { label: 'Secure Boot', kind: 'toggle', required },
  tpm: { label: 'TPM 2.0', kind: 'toggle', required },
  boot_order: {
    label: 'Boot order',
    kind: 'list',
    required,
    flag: (order) => listFlag('boot-order', order),
    options: [
      { value: 'disk, cdrom', label: 'Disk, then CD-ROM' },
      { value: 'cdrom, disk', label: 'CD-ROM, then disk' },
      { value: 'disk', label: 'Disk only' },
      { value: 'cdrom', label: 'CD-ROM only' },
    ],
  },
  cdrom_drives: { label: 'CD-ROM drives', kind: 'number', placeholder: 'Default', required },
  disk_bus: { label: 'Root disk bus', options: BUSES, required },
  nic_model: { label: 'NIC model', options: NIC_MODELS, required },
  volume_buses: {
    label: 'Volume buses',
    kind: 'list',
    narrow: true,
    placeholder: 'virtio',
    hint: 'In order; the last applies to the rest.',
    required,
    flag: (buses) => listFlag('volume-bus', buses),
  },
  cpu_model: { label: 'CPU model', narrow: true, placeholder: 'Default', hint: 'Such as host or baseline.', required },
  max_vcpus: { label: 'vCPU hot-plug limit', kind: 'number', placeholder: 'Default', required, flag: 'max-cpus' },
  max_memory_bytes: {
    label: 'Memory hot-plug limit',
    kind: 'size',
    placeholder: 'Default',
    required,
    flag: 'max-memory',
  },
  huge_pages: {
    label: 'Huge pages',
    options: ['2MiB', '1GiB'],
    placeholder: 'None',
    clear: flag('huge-pages', 'none'),
  },
  pinned_cpus: {
    label: 'Pinned vCPUs',
    kind: 'checkbox',
    hint: 'Like huge pages, only for projects that an administrator has listed.',
  },
  machine_type: {
    label: 'Machine type',
    narrow: true,
    placeholder: 'Pinned at the first start',
    hint: 'Such as pc-q35-7.2 or latest.',
    required,
  },
  devices: { label: 'Passthrough devices', kind: 'list', narrow: true, flag: 'device', clear: '--no-devices' },
  no_cloud_init: {
    label: 'cloud-init drive',
    kind: 'checkbox',
    show: (without) => !without,
    parse: (entry) => entry === 'false',
    flag: (without) => boolFlag('cloud-init', !without),
  },
};

/** `HARDWARE` with the devices that the project is offered. */
export function useHardware(project: string): typeof HARDWARE {
  const offered = useQuery(deviceMappingsQuery(project)).data?.map(({ name, free }) => `${name} (${free} free)`);
  const hint = `One name for each device. Offered: ${offered?.join(', ') || 'none'}.`;
  return { ...HARDWARE, devices: HARDWARE.devices && { ...HARDWARE.devices, hint } };
}

const removable = (option: string) => ({ flag: option, clear: flag(option, '0') });

/** The options of one disk, with the flags of `hearth vm disk update`. */
export const DISK_OPTIONS: Settings<Vmc['DiskOptions']> = {
  boot_index: { label: 'Boot index', kind: 'number', placeholder: 'None', ...removable('boot-index') },
  max_iops: { label: 'IOPS limit', kind: 'number', placeholder: 'No limit', ...removable('max-iops') },
  max_bytes_per_second: {
    label: 'Bandwidth limit per second',
    kind: 'size',
    placeholder: 'No limit',
    ...removable('max-bandwidth'),
  },
};

const resettable = (option: string) => ({ kind: 'number', flag: option, clear: flag(option, 'default') }) as const;

export const STARTUP: Settings<Vmc['VmSettings']> = {
  start_order: { label: 'Start order', hint: 'At a node’s boot, lowest first.', ...resettable('start-order') },
  start_delay_s: { label: 'Start delay (s)', hint: 'Before the next VM starts.', ...resettable('start-delay') },
  shutdown_timeout_s: { label: 'Shutdown timeout (s)', placeholder: '60', ...resettable('shutdown-timeout') },
};

export const NODE_REQUIREMENTS: Settings<Partial<Vmc['VmCreate']>> = {
  node_selector: { label: 'Node labels', kind: 'pairs', narrow: true, placeholder: 'rack=a1', flag: 'node-label' },
  features: { label: 'Node features', kind: 'list', narrow: true, placeholder: 'kvm', flag: 'feature' },
  hypervisor: { label: 'Hypervisor', options: ['kvm', 'microvm', 'firecracker'] },
  architecture: { label: 'Architecture', narrow: true, placeholder: 'Any' },
  network_mode: { label: 'Node networking', options: ['routed', 'user'], placeholder: 'Any', flag: false },
  one_numa_cell: { label: 'CPUs and memory from one NUMA node', kind: 'checkbox' },
};

const FIELDS: Record<string, string> = {
  vcpus: 'vCPUs',
  memory_bytes: 'Memory',
  disk_bytes: 'Root disk',
  ssh_keys: 'SSH keys',
  nics: 'NICs',
  cdroms: 'CD-ROM drives',
};

/** Such as "Memory: 1 GiB → 512 MiB". */
export function describePending({ field, current, desired }: Vmc['PendingChange']): string {
  const key = field.replace('settings.', '');
  const setting = { ...HARDWARE, ...STARTUP }[key as keyof Vmc['VmSettings']];
  const label = setting ? setting.label : (FIELDS[key] ?? capitalize(key.replaceAll('_', ' ')));
  function show(value: unknown) {
    if (typeof value === 'boolean') return value !== key.startsWith('no_') ? 'on' : 'off';
    return typeof value === 'number' && key.endsWith('_bytes') ? formatBytes(value) : String(value ?? 'default');
  }
  const isPlain = [current, desired].flat().every((value) => value === null || typeof value !== 'object');
  return isPlain && current !== desired ? `${label}: ${show(current)} → ${show(desired)}` : label;
}
