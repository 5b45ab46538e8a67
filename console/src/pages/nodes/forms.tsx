import { useQuery } from '@tanstack/react-query';
import { useState } from 'react';
import { kindling, unwrap, vmc, type Vmc } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { FormDialog, LabelsField, NameField, NumberField, RadioGroup, useForm } from '../../kit';
import { cli, flag } from '../../lib/command';
import { machinesQuery, openSecret, operands, pairs, words, type Closable } from '../shared';

export const nodeParams = (node: string) => ({ path: { node } });

export const updateNode = (node: string, body: Vmc['NodeUpdate']) =>
  unwrap(vmc.PATCH('/v1/nodes/{node}', { params: nodeParams(node), body }));

export const ALL_ROLES = 'control-plane,compute';

/** A new node's roles, separated by commas. */
export function RolesField(field: { value: string; onChange: (roles: string) => void }) {
  const options = [
    { value: 'compute', label: 'Compute' },
    { value: 'control-plane', label: 'Control plane' },
    { value: ALL_ROLES, label: 'Both' },
    { value: 'witness', label: 'Witness' },
  ];
  const hint =
    field.value === 'compute'
      ? 'It runs VMs, and holds none of the cluster’s keys.'
      : field.value === 'witness'
        ? 'A small third machine that keeps the quorum when one of two is lost. It holds the cluster’s keys.'
        : 'A control-plane node holds the cluster’s keys. Have three or five of them.';
  return <RadioGroup label="Roles" options={options} hint={hint} {...field} />;
}

export function AddNode({ onClose }: Closable) {
  const { values, bind } = useForm({ name: '', roles: ALL_ROLES, hours: 1 as number | undefined });
  const { name, roles, hours = 1 } = values;
  const address =
    useQuery(machinesQuery).data?.find((machine) => machine.address && !machine.compute_only)?.address ??
    location.hostname;
  async function create() {
    const made = await unwrap(
      kindling.POST('/v1/tokens', { body: { node: name || undefined, roles: words(roles), ttl_s: hours * 3600 } }),
    );
    const command = cli('join', address, flag('token', made.token));
    openSecret(
      `Join ${made.node}`,
      [['Run this on the new machine', command]],
      `The token works once, until ${new Date(made.expires_s * 1000).toLocaleString()}.`,
    );
  }
  return (
    <FormDialog
      title="Add node"
      description="Creates a join token for a machine on which Hearth is installed."
      submitLabel="Create token"
      onClose={onClose}
      cli={cli('node', 'token', 'create', flag('name', name), flag('roles', roles), flag('ttl', `${hours}h`))}
      onSubmit={create}
    >
      <NameField required={false} placeholder="The next free nodeNN" {...bind('name')} />
      <RolesField {...bind('roles')} />
      <NumberField label="Token lifetime" unit="hours" required min={1} {...bind('hours')} />
    </FormDialog>
  );
}

export function EditLabels({ node, onClose }: { node: Vmc['Node'] } & Closable) {
  const old = node.labels ?? {};
  const [labels, setLabels] = useState(Object.entries(old));
  const changed = labels.filter(([key, value]) => old[key] !== value);
  const removed = Object.keys(old).filter((key) => labels.every(([other]) => other !== key));
  return (
    <FormDialog
      title={`Labels of ${node.name}`}
      submitLabel="Save"
      onClose={onClose}
      disabled={changed.length + removed.length === 0}
      cli={cli('node', 'label', operands(node.name, ...pairs(changed), ...removed.map((key) => `${key}-`)))}
      onSubmit={() =>
        vmc.PATCH('/v1/nodes/{node}', {
          params: nodeParams(node.name),
          headers: ifMatch(node),
          body: { labels: Object.fromEntries([...changed, ...removed.map((key) => [key, null])]) },
        })
      }
    >
      <LabelsField
        label="Labels"
        hint="A VM can require them. Those from the node’s configuration cannot be removed here."
        value={labels}
        onChange={setLabels}
      />
    </FormDialog>
  );
}

export const setMaintenance = (name: string, enabled: boolean) =>
  vmc.PUT('/v1/nodes/{node}/maintenance', { params: nodeParams(name), body: { enabled } });
