// The action that edits the labels of each kind of resource.
import { Tags } from 'lucide-react';
import { aegis, db, dns, vmc } from '../../api/client';
import type { Action } from '../../kit';
import { flag } from '../../lib/command';
import { openForm } from './dialogs';
import { LabelsDialog, type LabelsDialogProps } from './LabelsDialog';

type Resource = LabelsDialogProps['resource'];

function editLabels(
  resource: Resource,
  permission: string | undefined,
  command: LabelsDialogProps['command'],
  update: LabelsDialogProps['update'],
): Action {
  return { label: 'Labels', icon: Tags, permission, run: () => openForm(LabelsDialog, { resource, command, update }) };
}

const updateCommand = (noun: string[], project: string, ...names: string[]) => [
  ...noun,
  'update',
  ...names,
  flag('project', project),
];

export const labelActions = {
  volume: (project: string, volume: Resource) =>
    editLabels(volume, 'vmc.volume.delete', updateCommand(['volume'], project, volume.name), (body) =>
      vmc.PATCH('/v1/projects/{project}/volumes/{volume}', {
        params: { path: { project, volume: volume.name } },
        body,
      }),
    ),
  network: (project: string, network: Resource) =>
    editLabels(network, 'vmc.network.update', updateCommand(['network'], project, network.name), (body) =>
      vmc.PATCH('/v1/projects/{project}/networks/{network}', {
        params: { path: { project, network: network.name } },
        body,
      }),
    ),
  securityGroup: (project: string, group: Resource) =>
    editLabels(group, 'vmc.securitygroup.update', updateCommand(['security-group'], project, group.name), (body) =>
      vmc.PATCH('/v1/projects/{project}/security-groups/{group}', {
        params: { path: { project, group: group.name } },
        body,
      }),
    ),
  placementGroup: (project: string, group: Resource) =>
    editLabels(group, 'vmc.group.create', updateCommand(['vm', 'placement-group'], project, group.name), (body) =>
      vmc.PATCH('/v1/projects/{project}/groups/{group}', { params: { path: { project, group: group.name } }, body }),
    ),
  floatingIp: (project: string, ip: Resource) =>
    editLabels(ip, 'vmc.floatingip.update', updateCommand(['floating-ip'], project, ip.name), (body) =>
      vmc.PATCH('/v1/projects/{project}/floating-ips/{floating_ip}', {
        params: { path: { project, floating_ip: ip.name } },
        body,
      }),
    ),
  loadBalancer: (project: string, balancer: Resource) =>
    editLabels(balancer, 'vmc.loadbalancer.update', updateCommand(['load-balancer'], project, balancer.name), (body) =>
      vmc.PATCH('/v1/projects/{project}/load-balancers/{load_balancer}', {
        params: { path: { project, load_balancer: balancer.name } },
        body,
      }),
    ),
  // In a schedule's command, `--label` selects VMs.
  schedule: (project: string, schedule: Resource) =>
    editLabels(schedule, 'vmc.backupschedule.set', undefined, (body) =>
      vmc.PATCH('/v1/projects/{project}/backup-schedules/{schedule}', {
        params: { path: { project, schedule: schedule.name } },
        body,
      }),
    ),
  image(project: string, image: Resource & { public: boolean }) {
    const params = { path: { project, name: image.name } };
    const permission = image.public ? 'vmc.image.import' : 'vmc.projectimage.import';
    const action = editLabels(image, permission, updateCommand(['image'], project, image.name), (body) =>
      image.public
        ? vmc.PATCH('/v1/images/{name}', { params, body })
        : vmc.PATCH('/v1/projects/{project}/images/{name}', { params, body }),
    );
    return { ...action, scope: image.public ? 'root' : undefined };
  },
  snapshot: ({ project, name: vm }: { project: string; name: string }, snapshot: Resource) =>
    editLabels(snapshot, 'vmc.snapshot.create', updateCommand(['vm', 'snapshot'], project, vm, snapshot.name), (body) =>
      vmc.PATCH('/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}', {
        params: { path: { project, vm, snapshot: snapshot.name } },
        body,
      }),
    ),
  zone: (id: string, zone: Resource) =>
    editLabels(zone, 'dns.zone.update', ['dns', 'zone', 'update', id], (body) =>
      dns.PATCH('/v1/zones/{zone}', { params: { path: { zone: id } }, body }),
    ),
  tsigKey: (key: Resource) =>
    editLabels(key, undefined, ['dns', 'tsig-key', 'update', key.name], (body) =>
      dns.PATCH('/v1/keys/{name}', { params: { path: { name: key.name } }, body }),
    ),
  database: (database: Resource) => ({
    ...editLabels(database, 'db.database.update', ['db', 'update', database.name], (body) =>
      db.PATCH('/v1/databases/{name}', { params: { path: { name: database.name } }, body }),
    ),
    scope: 'root',
  }),
  serviceAccount: (project: string, account: Resource) =>
    editLabels(
      account,
      'iam.serviceaccount.update',
      updateCommand(['iam', 'service-account'], project, account.name),
      (body) =>
        aegis.PATCH('/v1/projects/{project}/service-accounts/{account}', {
          params: { path: { project, account: account.name } },
          body,
        }),
    ),
  project: (project: Resource) => ({
    ...editLabels(project, 'iam.project.update', ['project', 'update', project.name], (body) =>
      aegis.PATCH('/v1/projects/{project}', { params: { path: { project: project.name } }, body }),
    ),
    scope: `project/${project.name}`,
  }),
};
