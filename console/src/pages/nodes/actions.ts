import { kindling, unwrap, vmc, type Vmc } from '../../api/client';
import { isKind } from '../../api/errors';
import { toast, type Action, type Actions } from '../../kit';
import { cli } from '../../lib/command';
import { plural } from '../../lib/format';
import { editCurrent, openConfirm, openForm, openPrompt } from '../shared';
import { EditLabels, nodeParams, setMaintenance, updateNode } from './forms';

const permission = 'vmc.node.update';
/** How long a removed machine's agent may take to lose its session. */
const SESSION_TIMEOUT_MS = 30_000;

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
      ...removeAction(name, { runsVms: true, onRemoved }),
      separated: true,
      disabled: vms > 0 && 'Drain it first',
    },
  ];
}

/** The steps of `hearth node remove`: cordon, revoke, and take the node off the list once its agent is gone. */
async function removeNode(name: string, runsVms: boolean) {
  const params = nodeParams(name);
  if (runsVms && (await updateNode(name, { schedulable: false })).vms > 0)
    throw new Error('VMs have been placed on this node; drain it first');
  await kindling.DELETE('/v1/machines/{node}', { params }).catch((error: unknown) => {
    // An earlier attempt got this far.
    if (!runsVms || !isKind(error, 'not_found')) throw error;
  });
  if (!runsVms) return;
  const deadline = Date.now() + SESSION_TIMEOUT_MS;
  while ((await unwrap(vmc.GET('/v1/nodes/{node}', { params }))).state === 'ready' && Date.now() < deadline) {
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
  await vmc.DELETE('/v1/nodes/{node}', { params });
}

export function removeAction(
  name: string,
  { runsVms = false, isInvited = false, onRemoved }: { runsVms?: boolean; isInvited?: boolean; onRemoved?: () => void },
): Action {
  const label = isInvited ? 'Revoke token' : 'Remove node';
  const run = () =>
    openConfirm({
      title: `${label}: ${name}`,
      submitLabel: label,
      loses: isInvited
        ? ['The unused join token']
        : ['The machine’s certificates and its place in the cluster', 'Access to the local volumes on it'],
      typeToConfirm: isInvited ? undefined : name,
      cli: cli('node', 'remove', name),
      async onSubmit() {
        await removeNode(name, runsVms);
        if (!isInvited) toast.success(`Removed ${name}`, 'Run `hearth reset` on that machine.');
        onRemoved?.();
      },
    });
  return { label, permission, danger: true, run };
}
