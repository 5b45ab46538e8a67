import { useQuery } from '@tanstack/react-query';
import { unwrap, vmc, type Vmc } from '../../api/client';
import { trackOperation } from '../../api/operations';
import { FormDialog, SelectField, useForm } from '../../kit';
import { cli, flag } from '../../lib/command';
import { NameSelect, nodesQuery, type Closable } from '../shared';
import { CLASSES, PoolField } from './forms';

/** Moves a volume, or without one the root disk of `vm`. */
export function MoveDisk({
  project,
  vm,
  volume,
  onClose,
}: { project: string; vm?: Vmc['Vm']; volume?: Vmc['Volume'] } & Closable) {
  const { values, bind } = useForm({ storage: volume?.class ?? 'local', pool: volume?.pool ?? '', node: '' });
  const nodes = useQuery(nodesQuery);
  const name = volume?.name ?? vm?.name ?? '';
  const isLocal = values.storage === 'local';
  const body = {
    class: values.storage,
    pool: isLocal ? values.pool || 'default' : undefined,
    node: (isLocal && values.node) || undefined,
  };
  const title = volume ? `Move ${name}` : `Move the root disk of ${name}`;
  return (
    <FormDialog
      title={title}
      description="A running guest keeps using the disk, and snapshots move with it. For Ceph, stop the VM and delete its snapshots first."
      submitLabel="Move"
      onClose={onClose}
      cli={cli(
        ...(volume ? ['volume', 'move'] : ['vm', 'move-disk']),
        name,
        flag('class', body.class),
        flag('pool', body.pool),
        flag('node', body.node),
        flag('project', project),
      )}
      onSubmit={async () => {
        const { operation } = volume
          ? await unwrap(
              vmc.POST('/v1/projects/{project}/volumes/{volume}/move', {
                params: { path: { project, volume: name } },
                body,
              }),
            )
          : await unwrap(
              vmc.POST('/v1/projects/{project}/vms/{vm}/move-disk', { params: { path: { project, vm: name } }, body }),
            );
        trackOperation(project, operation, title);
      }}
    >
      <SelectField label="Storage class" required options={CLASSES} {...bind('storage')} />
      {isLocal && volume && !volume.vm && (
        <NameSelect label="Node" optional={volume.node ?? 'Automatic'} query={nodes} {...bind('node')} />
      )}
      {isLocal && <PoolField node={values.node || volume?.node || vm?.node} {...bind('pool')} />}
    </FormDialog>
  );
}
