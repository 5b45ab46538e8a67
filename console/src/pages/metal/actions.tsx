import { kindling, type Kindling } from '../../api/client';
import { ConfirmDialog, NameField, SelectField, useForm, type Actions } from '../../kit';
import { cli, flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { RolesField } from '../nodes/forms';
import { openConfirm, openForm, words, type Closable } from '../shared';

export type Machine = Kindling['MetalMachine'];

const permission = 'vmc.node.update';

export function machineActions(machine: Machine, onForgotten?: () => void): Actions {
  const { machine: mac, state } = machine;
  const params = { path: { machine: mac } };
  const withdraw = () =>
    openConfirm({
      title: `Withdraw approval of ${mac}`,
      submitLabel: 'Withdraw approval',
      loses: [
        'Its unused join token',
        `Everything on disk ${machine.disk}, if the installer has written to it. It is erased at the next network boot.`,
      ],
      typeToConfirm: mac,
      cli: cli('metal', 'wipe', mac),
      onSubmit: () => kindling.DELETE('/v1/metal/{machine}/approval', { params }),
    });
  const forget = () =>
    openConfirm({
      title: `Forget ${mac}`,
      description: 'It is listed again at its next network boot.',
      submitLabel: 'Forget machine',
      loses: ['Its record and its installation log'],
      cli: cli('metal', 'forget', mac),
      onSubmit: () => kindling.DELETE('/v1/metal/{machine}', { params }).then(onForgotten),
    });
  return [
    (state === 'discovered' || state === 'doubted') && {
      label: 'Approve',
      permission,
      run: () => openForm(Approve, { machine }),
    },
    state !== 'discovered' &&
      state !== 'erasing' && { label: 'Withdraw approval', permission, danger: true, run: withdraw },
    { label: 'Forget', permission, danger: true, run: forget },
  ];
}

function Approve({ machine, onClose }: { machine: Machine } & Closable) {
  const { machine: mac, facts, fingerprint } = machine;
  const disks = facts.disks.filter(({ serial }) => serial);
  const { values, bind } = useForm({
    node: machine.node ?? '',
    roles: 'compute',
    disk: machine.disk ?? (disks.length === 1 ? (disks[0]?.serial ?? '') : ''),
  });
  const { node, roles, disk } = values;
  
  const layout = useLayout(machine); const named = [disk, layout.values.mirror, ...(layout.values.data_disks ?? [])];
const erased = disks.filter(({ serial, in_use }) => in_use && named.includes(serial));
const wipe = erased.length > 0;
  return (
    <ConfirmDialog
      title={`Approve ${mac}`}
      description={
        fingerprint ? (
          <>
            Check that the machine’s console shows the fingerprint <code>{fingerprint}</code>.
          </>
        ) : (
          'The machine is not waiting now. The next one that boots with this MAC address is installed.'
        )
      }
      submitLabel="Approve and install"
      onClose={onClose}
      danger={wipe} disabled={layout.isLoading}
      loses={[...erased.map(({ name, serial }) => `All data on the disk ${name} (serial number ${serial})`), ...named.filter((id) => wipe && id && disks.every(({ serial }) => serial !== id)).map((id) => `All data on the disk ${id}`)]} typeToConfirm={erased[0]?.name}
      cli={cli(
        'metal',
        'approve',
        mac,
        flag('as', node),
        flag('roles', roles),
        flag('disk', disk),
        flag('fingerprint', fingerprint),
        flag('wipe', wipe), layout.flags,
      )}
      onSubmit={() =>
        kindling.PUT('/v1/metal/{machine}/approval', {
          params: { path: { machine: mac } },
          body: { node, roles: words(roles), disk, fingerprint, wipe, layout: Object.keys(layout.values).length > 0 ? layout.values : undefined },
        })
      }
    >
      <NameField label="Node name" {...bind('node')} />
      <RolesField {...bind('roles')} />
      <SelectField
        label="System disk"
        required
        placeholder="Select…"
        options={disks.map((one) => ({
          value: one.serial,
          label: `${one.name}: ${one.model}, ${formatBytes(one.size_bytes)}, ${one.in_use ? 'has data' : 'blank'}`,
        }))}
        {...bind('disk')}
      />
    {layout.isSupported && <Advanced title="Disk and network layout">{layout.fields}</Advanced>}</ConfirmDialog>
  );
}
