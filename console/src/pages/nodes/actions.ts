import { unwrap, vmc, type Vmc } from '../../api/client';
import { isKind } from '../../api/errors';
import { toast, type Action, type Actions } from '../../kit';
import { cli } from '../../lib/command';
import { plural } from '../../lib/format';
import { editCurrent, openConfirm, openForm, openPrompt } from '../shared';
import { EditLabels, nodeParams, setMaintenance, updateNode } from './forms';

const permission = 'vmc.node.update';
const POLL_INTERVAL_MS = 1000;

export function nodeActions(node: Vmc['Node'], isStandalone: boolean, onRemoved?: () => void): Actions {
  const { name, schedulable, vms } = node;
  const action = (label: string, description: string, command: string[], onSubmit: () => unknown): Action => ({
    label,
    permission,
    run: () =>
      openPrompt({
        title: `${label}: ${name}`,
        description,
        submitLabel: label,
        cli: cli('node', command, name),
        onSubmit,
      }),
  });
  const maintain = (enabled: boolean) => () => setMaintenance(name, enabled);
  return [
    node.draining
      ? action(
          'End maintenance',
          'The node takes VMs again, and those that left it for maintenance migrate back.',
          ['maintenance', 'disable'],
          maintain(false),
        )
      : action(
          'Start maintenance',
          `Its ${plural(vms, 'VM')} will migrate to other nodes where possible, and return when maintenance ends.`,
          ['maintenance', 'enable'],
          maintain(true),
        ),
    schedulable
      ? action('Cordon', 'No new VMs are placed on it. Its VMs stay.', ['cordon'], () =>
          updateNode(name, { schedulable: false }),
        )
      : action('Uncordon', 'New VMs can be placed on it again.', ['uncordon'], () =>
          updateNode(name, { schedulable: true }),
        ),
    !node.draining &&
      action('Drain', 'Cordons the node and migrates its VMs away for good.', ['drain'], () =>
        updateNode(name, { draining: true }),
      ),
    {
      label: 'Edit labels',
      permission,
      run: () =>
        editCurrent(vmc.GET('/v1/nodes/{node}', { params: nodeParams(name) }), (current) =>
          openForm(EditLabels, { node: current }),
        ),
    },
    !isStandalone && {
      ...removeAction(name, { onRemoved }),
      separated: true,
      disabled: vms > 0 && 'Drain it first',
    },
  ];
}

/** Starts the node's removal, and waits for its end. It continues if the page is closed. */
async function removeNode(name: string) {
  const params = nodeParams(name);
  let removal = await unwrap(vmc.PUT('/v1/nodes/{node}/removal', { params, body: {} }));
  while (removal.state !== 'done' && removal.state !== 'failed') {
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
    removal = await unwrap(vmc.GET('/v1/nodes/{node}/removal', { params })).catch((error: unknown) => {
      // The removed machine may have been a leader.
      if (isKind(error, 'unavailable')) return removal;
      throw error;
    });
  }
  if (removal.error) throw new Error(`${removal.error.message}; ${removal.error.hint}`);
}

export function removeAction(
  name: string,
  { isInvited = false, onRemoved }: { isInvited?: boolean; onRemoved?: () => void },
): Action {
  const label = isInvited ? 'Revoke token' : 'Remove node';
  const run = () =>
    openConfirm({
      title: `${label}: ${name}`,
      submitLabel: label,
      loses: isInvited
        ? ['The unused join token']
        : ['The machine’s certificates and its place in the cluster', 'The items in its trash'],
      typeToConfirm: isInvited ? undefined : name,
      cli: cli('node', 'remove', name),
      async onSubmit() {
        await removeNode(name);
        if (!isInvited) toast.success(`Removed ${name}`, 'Run `hearth reset` on that machine.');
        onRemoved?.();
      },
    });
  return { label, permission, danger: true, run };
}
