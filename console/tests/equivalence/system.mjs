// These use the VM `base` and the network `back` of compute.mjs.
import { join } from 'node:path';
import { idsOf } from './scripts.mjs';

const PAGES = '/projects/default';
const API = `/v1${PAGES}`;
const PASSPHRASE = 'correct horse battery staple';
const RARELY = '0 0 29 2 *';
const HOOK = 'http://127.0.0.1:5399/topic';
const SIZES = ['added_bytes', 'stored_bytes', 'read_bytes'];

export async function prepare(_, shell) {
  await shell(`mkdir nas spare
    echo '${PASSPHRASE}' >passphrase.txt
    hearth backup target create nas --directory "$PWD/nas" --passphrase-file passphrase.txt
    hearth db create kept`);
}

const target = {
  page: '/backup-targets',
  read: '/v1/backup-targets/spare',
  after: 'hearth backup target delete spare',
  files: { 'passphrase.txt': PASSPHRASE },
  varies: ['gc_pending', 'last_gc'],
};
const backup = {
  page: `${PAGES}/backups`,
  read: `${API}/backups`,
  before: 'hearth backup create base --full --wait',
  after: `hearth backup delete ${idsOf('backup list')}`,
  varies: SIZES,
};
const schedule = {
  form: 'backups/ScheduleForm',
  page: `${PAGES}/backups?tab=schedules`,
  read: `${API}/backup-schedules/one`,
  after: 'hearth backup schedule delete one',
};
const database = {
  form: 'databases/DatabaseForm',
  page: `${PAGES}/databases`,
  varies: ['keyspace', 'regions', 'identities', 'used_bytes', 'state'],
};
const mapping = {
  form: 'devices/MappingForm',
  page: '/devices',
  read: '/v1/device-mappings/gpu',
  after: 'hearth device delete gpu',
};
const notification = {
  form: 'notifications/TargetForm',
  page: '/notifications',
  read: '/v1/notification-targets/phone',
  after: 'hearth notification target delete phone',
  files: { 'url.txt': HOOK },
};

export const cases = [
  {
    ...target,
    form: 'backups/CreateTarget',
    open: ['Add target'],
    fields: (t) => ({
      Name: 'spare',
      Directory: true,
      Path: join(t.scratch, 'spare'),
      Passphrase: PASSPHRASE,
      'Repeat passphrase': PASSPHRASE,
    }),
  },
  {
    ...target,
    form: 'backups/EditTarget',
    before: 'hearth backup target create spare --directory "$(dirname "$PWD")/spare" --passphrase-file passphrase.txt',
    open: [['Edit', 'spare']],
    fields: { 'Available to all projects': false, default: true, 'Upload limit (MiB/s)': '1.5' },
  },
  {
    ...backup,
    form: 'backups/BackUpDialog',
    before: '',
    open: ['Back up a VM'],
    fields: { VM: 'base', Target: 'nas', Description: 'by hand', 'Read the whole disks': true },
  },
  { ...backup, form: 'backups/VerifyBackup', open: [['Verify', 'base']], hasId: true, varies: [...SIZES, 'at'] },
  {
    ...backup,
    form: 'backups/RestoreBackup',
    open: [['Restore', 'base']],
    hasId: true,
    fields: { Name: 'one', Network: 'back', 'Storage pool': 'fast', 'Security groups': 'ssh' },
    read: `${API}/vms/one`,
    varies: ['address', 'mac'],
    after: `hearth vm delete one --purge --wait; ${backup.after}`,
  },
  {
    ...schedule,
    open: ['Create schedule'],
    fields: {
      Name: 'one',
      'When (UTC)': RARELY,
      Target: 'nas',
      'By name': true,
      base: true,
      'Verify each backup': true,
    },
  },
  {
    ...schedule,
    before: `hearth backup schedule create one --schedule '${RARELY}' --vm base --keep-weekly 2`,
    open: [['Edit', 'one']],
    imports: true,
    fields: { Weekly: '', Last: '2', 'All VMs': true },
  },
  {
    form: 'cluster/SetSchedule',
    page: '/cluster-backups',
    open: ['Set schedule'],
    fields: { 'When (UTC)': RARELY, Target: 'nas', Last: '2' },
    read: '/v1/cluster/backup-status',
    after: 'hearth cluster backup schedule delete',
  },
  {
    ...database,
    open: ['Create database'],
    fields: { Name: 'shop', 'Size quota': '1' },
    read: '/v1/databases/shop',
    after: `hearth db delete shop; timeout 90 sh -c 'while hearth db show shop; do sleep 0.2; done'`,
  },
  {
    ...database,
    before: 'hearth db set kept --quota-bytes 1GiB --quota-rps none',
    open: [['Edit quotas', 'kept']],
    imports: true,
    fields: { 'Size quota': '', 'Rate limit (requests per second)': '500' },
    read: '/v1/databases/kept',
  },
  {
    form: 'databases/KeyForm',
    page: `${PAGES}/databases/kept`,
    open: ['Add key'],
    fields: { Key: 'one', Value: "-it's" },
    read: '/v1/databases/kept/keys/one',
    after: 'hearth db delete-key kept one',
  },
  {
    form: 'cluster/BackUpNow',
    page: '/cluster-backups',
    open: ['Back up now'],
    fields: { Target: 'nas', Description: 'by hand' },
    read: '/v1/cluster/backups',
    varies: [...SIZES, 'revision', 'size_bytes'],
    after: `hearth cluster backup delete ${idsOf('cluster backup list')}`,
  },
  { ...mapping, open: ['Create device mapping'], fields: { Name: 'gpu', default: true } },
  {
    ...mapping,
    before: 'hearth device create gpu --allow-project default',
    open: [['Edit', 'gpu']],
    imports: true,
    fields: { 'Available to all projects': true },
  },
  {
    ...notification,
    open: ['Add target'],
    fields: { Name: 'phone', Kind: 'ntfy', URL: HOOK, 'Only these checks': 'node-down' },
  },
  {
    form: 'notifications/SilenceForm',
    page: '/notifications',
    open: ['Add silence'],
    fields: { Check: 'node-down', Node: 'node02', Comment: 'new disks' },
    read: '/v1/silences',
    varies: ['ends_ms'],
    after: `hearth notification silence delete ${idsOf('notification silence list')}`,
  },
  {
    form: 'nodes/EditLabels',
    page: '/nodes/node02',
    before: 'hearth node label node02 old=1',
    open: [['Edit labels']],
    fields: { 'Key 1': 'new' },
    read: '/v1/nodes/node02',
    after: 'hearth node label node02 new-',
  },
];
