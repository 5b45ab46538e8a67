import { writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { fileOf } from '../forms.mjs';

const PAGES = '/projects/default';
const API = `/v1${PAGES}`;
const SSH_KEY = 'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl';
const TEXT = '-it\'s "$(id)" ${x} %{y} \\';
const DISK = Buffer.concat([Buffer.alloc(510, 0xf4), Buffer.from([0x55, 0xaa])], 1 << 20);
const ISO = Buffer.concat([Buffer.alloc(32_768), Buffer.from('\x01CD001\x01')], 1 << 20);
const CREATE = 'hearth vm create one --image blank --memory 128MiB --node-label rack=a --wait';
const purge = (kind, ...names) => names.map((name) => `hearth ${kind} delete ${name} --purge --wait`).join('\n');
const CHOSEN = ['address', 'mac'];

/** A case on a tab of the stopped VM `one`. */
const ofVm = (tab, { before = '', after = '', varies = [], ...rest }) => ({
  page: `${PAGES}/vms/one?tab=${tab}`,
  read: `${API}/vms/one`,
  varies: [...CHOSEN, ...varies],
  before: `${CREATE} --no-start --label tier=back --security-group ssh --start-order 3\n${before}`,
  after: `${purge('vm', 'one')}\n${after}`,
  ...rest,
});
const ofVolume = ({ after = '', ...rest }) => ({
  page: `${PAGES}/volumes`,
  read: `${API}/volumes/data`,
  before: 'hearth volume create data --size 2MiB --node node01 --wait',
  after: `${after}\n${purge('volume', 'data')}`,
  ...rest,
});
const creation = {
  form: 'vms/CreateForm',
  page: `${PAGES}/new-vm`,
  isPage: true,
  read: `${API}/vms/one`,
  after: purge('vm', 'one'),
};
const withVolume = {
  before: 'hearth volume create data --size 2MiB --node node01 --wait',
  after: purge('volume', 'data'),
};

export async function prepare(t, shell) {
  await writeFile(join(t.scratch, 'blank.raw'), DISK);
  await writeFile(join(t.scratch, 'cd.iso'), ISO);
  await shell(`hearth image import cd.iso
    hearth image import blank.raw
    hearth node label node01 rack=a
    hearth network create back --subnet 10.5.0.0/24
    hearth security-group create ssh --ingress tcp:22 --from outside
    hearth group create spread --apart
    hearth ip-pool create public --range 192.0.2.100-192.0.2.103 --all-projects
    hearth bridge create lan --bridge lan0 --all-projects --trust-project default --trunk-vlan 10,20
    hearth vm create base --image blank --memory 64MiB --node-label rack=a --no-start --wait
    hearth vm export base base.ova`);
}

/** It needs nothing prepared. */
export const withDataDisk = {
  ...creation,
  open: ['Add data disk'],
  read: [`${API}/vms/one`, `${API}/volumes/one-disk2`],
  // Nodes report the last three in their own time.
  varies: [...CHOSEN, 'node', 'state', 'state_reason', 'seen_bytes'],
  after: `${creation.after}\ntimeout 90 sh -c 'while hearth volume show one-disk2; do sleep 0.2; done'`,
  fields: {
    Name: 'one',
    Image: 'tiny',
    'Data disk 1 (GiB)': '0.25',
    Notes: TEXT,
    'Root disk bus': 'scsi',
    'Start the VM': false,
  },
};

export const cases = [
  withDataDisk,
  {
    ...creation,
    open: ['Add label'],
    read: [`${API}/vms/one`, `${API}/floating-ips/one`],
    files: { 'ssh-keys.pub': SSH_KEY, 'user-data.yaml': '#cloud-config\n' },
    after: `hearth vm update one --deletion-protection=false\n${purge('vm', 'one')}\nhearth floating-ip delete one`,
    fields: {
      Name: 'one',
      Image: 'blank',
      'Operating system': 'linux',
      vCPUs: '2',
      'Storage class': 'shared',
      ISO: 'cd',
      Network: 'back',
      'Floating IP': 'public',
      'IPv4 address': '10.5.0.9',
      'MAC address': '02:00:00:00:00:09',
      ssh: true,
      default: false,
      'SSH public keys': SSH_KEY,
      'Key 1': 'note',
      'Value 1': TEXT,
      Firmware: 'bios',
      'Secure Boot': 'Off',
      'TPM 2.0': 'Off',
      'Boot order': 'CD-ROM, then disk',
      'CD-ROM drives': '2',
      'NIC model': 'e1000',
      'Volume buses': 'scsi, sata',
      'CPU model': 'baseline',
      'vCPU hot-plug limit': '4',
      'Memory hot-plug limit': '2',
      'Machine type': 'latest',
      'Restart policy': 'always',
      'Start order': '0',
      'Start delay (s)': '5',
      'Shutdown timeout (s)': '7',
      'High availability': true,
      'Deletion protection': true,
      spread: true,
      'Node labels': 'rack=a',
      Hypervisor: 'kvm',
      'User data': '#cloud-config\n',
      'Start the VM': false,
    },
  },
  {
    ...creation,
    varies: [...CHOSEN, 'node'],
    fields: {
      Name: 'one',
      Image: 'cd',
      'Memory (MiB)': '64',
      'Root disk (GiB)': '1',
      Network: 'lan',
      'cloud-init drive': false,
      'Start the VM': false,
    },
  },
  {
    ...creation,
    before: withVolume.before,
    after: `${purge('vm', 'one')}\n${withVolume.after}`,
    varies: CHOSEN,
    fields: { Name: 'one', Image: 'volume:data', 'Start the VM': false },
  },
  ofVm('summary', {
    form: 'vms/EditDialog',
    open: ['Edit'],
    imports: true,
    fields: {
      vCPUs: '2',
      'Root disk (GiB)': '0.5',
      'Key 1': 'role',
      Notes: TEXT,
      'Restart policy': 'always',
      'Start order': '',
      'Shutdown timeout (s)': '9',
      'Placement groups': 'spread',
      'Node labels': '',
    },
  }),
  ofVm('summary', {
    form: 'vms/HardwareDialog',
    open: ['Edit hardware'],
    imports: true,
    fields: {
      Chipset: 'i440fx',
      Firmware: 'uefi',
      'Boot order': 'Disk only',
      'Root disk bus': 'sata',
      'NIC model': 'vmxnet3',
      'cloud-init drive': false,
    },
  }),
  ofVm('summary', {
    form: 'vms/CloneDialog',
    open: [['Clone']],
    fields: { Name: 'two', 'Start the clone': false },
    read: `${API}/vms/two`,
    after: purge('vm', 'two'),
  }),
  ofVm('summary', {
    form: 'vms/MigrateDialog',
    open: [['Migrate']],
    fields: { 'Target node': 'node02' },
    before: 'hearth node label node02 rack=a',
    after: 'hearth node label node02 rack-',
  }),
  ofVm('summary', {
    form: 'vms/RescueDialog',
    open: [['Rescue']],
    fields: { 'Rescue image': 'blank' },
    varies: ['platform', 'machine_type'],
  }),
  ofVm('summary', { form: 'vms/RebuildDialog', open: [['Rebuild']], fields: { Image: 'tiny', confirm: 'one' } }),
  ofVm('snapshots', {
    form: 'vms/CreateDialog',
    open: ['Take snapshot'],
    fields: { Name: 'first', Description: TEXT },
    read: `${API}/vms/one/snapshots/first`,
  }),
  ofVm('nics', {
    form: 'vms/AddNic',
    open: ['Add NIC'],
    fields: {
      Network: 'lan',
      'Inbound (Mbit/s)': '50',
      'Trunk VLANs': '10, 20',
      Unfiltered: true,
      Model: 'e1000e',
      'PCI address': '02:00.0',
      'Boot index': '2',
    },
  }),
  ofVm('nics', {
    form: 'vms/EditNic',
    open: [['Edit', 'NIC 1']],
    imports: true,
    before: 'hearth vm nic add one --network back --mtu 1300 --wait',
    fields: { ssh: true, default: false, MTU: '', 'New IPv4 address': '10.5.0.77', 'Allowed addresses': '10.5.0.200' },
  }),
  ofVm('disks', {
    form: 'vms/DiskOptionsDialog',
    open: [['Boot index and limits', 'Root disk']],
    imports: true,
    before: 'hearth vm disk update one 1 --boot-index 4 --wait',
    fields: { 'Boot index': '', 'IOPS limit': '500' },
  }),
  ofVm('disks', { form: 'vms/InsertDialog', open: ['Insert ISO'], fields: { Image: 'cd' } }),
  ofVm('disks', { form: 'vms/AttachDialog', open: ['Attach volume'], fields: { Volume: 'data' }, ...withVolume }),
  ofVm('disks', {
    form: 'volumes/AttachVolume',
    page: `${PAGES}/volumes`,
    open: [['Attach', 'data']],
    fields: { VM: 'one' },
    ...withVolume,
  }),
  ofVm('disks', {
    form: 'volumes/CreateVolume',
    open: ['Add disk'],
    fields: { Name: 'data', Size: '1' },
    read: `${API}/volumes/data`,
    after: withVolume.after,
  }),
  ofVm('disks', { form: 'volumes/MoveDisk', open: [['Move', 'Root disk']], fields: { 'Storage class': 'shared' } }),
  ofVm('disks', {
    form: 'vms/ReplicationDialog',
    open: ['Set up replication'],
    fields: { 'Target node': 'node02', 'Interval in minutes': '30' },
    before: 'hearth node label node02 rack=a',
    after: 'hearth node label node02 rack-',
    read: `${API}/vms/one/replication`,
    varies: ['last_run', 'pending', 'ready'],
  }),
  ofVm('', {
    form: 'storage/RestoreItem',
    page: `${PAGES}/trash`,
    open: [['Restore', 'two']],
    hasId: true,
    fields: { Name: 'one' },
    before: 'hearth vm update one --name two --wait; hearth vm delete two --wait',
  }),
  {
    form: 'vms/ImportDialog',
    page: `${PAGES}/vms`,
    open: ['Import VM'],
    before: 'cp ../base.ova .',
    after: purge('vm', 'one'),
    read: `${API}/vms/one`,
    varies: [...CHOSEN, 'node'],
    fields: (t) => ({
      'OVA or Proxmox backup': [join(t.scratch, 'base.ova')],
      Name: 'one',
      'New UUID and MAC addresses': true,
      'Storage pool': 'fast',
      vCPUs: '2',
      'NIC model': 'e1000',
    }),
  },
  ofVolume({
    form: 'volumes/CreateVolume',
    before: '',
    open: ['Create volume'],
    fields: { Name: 'data', Size: '1', Node: 'node02', 'Deletion protection': true },
    after: 'hearth volume update data --deletion-protection=false',
  }),
  ofVolume({ form: 'volumes/ResizeVolume', open: [['Resize', 'data']], fields: { 'New size': '4' } }),
  ofVolume({
    form: 'volumes/RenameVolume',
    open: [['Rename', 'data']],
    fields: { Name: 'media' },
    read: `${API}/volumes/media`,
    after: 'hearth volume update media --name data',
  }),
  ofVolume({ form: 'volumes/MoveDisk', open: [['Move', 'data']], fields: { 'Storage pool': 'fast' } }),
  ofVolume({
    form: 'volumes/SnapshotVolume',
    open: [['Take snapshot', 'data']],
    fields: { Name: 'snap' },
    read: `${API}/volumes/snap`,
    after: purge('volume', 'snap'),
  }),
  ofVolume({
    form: 'volumes/UploadVolume',
    open: [['Upload contents', 'data']],
    fields: { 'Disk image': fileOf('disk.raw', DISK), confirm: 'data' },
    read: `${API}/volumes/data/contents`,
  }),
  {
    form: 'images/AddImage',
    page: `${PAGES}/images`,
    open: ['Add image'],
    fields: { File: fileOf('My Disk.raw', DISK) },
    read: `${API}/images/my-disk`,
    after: 'hearth image delete my-disk',
  },
  {
    form: 'placement/GroupForm',
    page: `${PAGES}/placement-groups`,
    open: ['Create group'],
    fields: { Name: 'apart', Strict: true },
    read: `${API}/groups/apart`,
    after: 'hearth group delete apart',
  },
  {
    form: 'placement/GroupForm',
    page: `${PAGES}/placement-groups`,
    open: [['Edit', 'apart']],
    imports: true,
    before: 'hearth group create apart --apart --strict',
    fields: { Strict: false },
    read: `${API}/groups/apart`,
    after: 'hearth group delete apart',
  },
];
