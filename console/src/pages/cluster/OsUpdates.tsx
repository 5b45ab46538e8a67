import { useQueries } from '@tanstack/react-query';
import {
  ActionButton,
  Advanced,
  Checkbox,
  CheckboxGroup,
  DocsLink,
  Field,
  FormDialog,
  Message,
  NumberField,
  Section,
  SelectField,
  Table,
  Time,
  toast,
  useForm,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { Mono, openForm, StateBadge, useTransfer, Warnings, type Closable } from '../shared';
import { IMAGE_FILES, readImage } from './osImage';
import { osOf, startRollout, uploadAndStart, type Machine } from './rollout';

const permission = 'vmc.node.update';
const HEALTH_TIMEOUT_S = 600;

export function OsUpdates({ machines }: { machines: Machine[] }) {
  const results = useQueries({
    queries: machines.map((machine) => ({
      queryKey: ['node-os', machine.node],
      queryFn: () => osOf(machine),
      refetchInterval: 10_000,
    })),
  });
  const rows = machines.map(({ node }, index) => ({ node, os: results[index]?.data, error: results[index]?.error }));
  const bareMetal = rows.filter(({ os }) => os?.running).map(({ node }) => node);
  const newestFirst = rows.toSorted((a, b) => (b.os?.built_at_s ?? 0) - (a.os?.built_at_s ?? 0));
  const earlier = [...new Set(newestFirst.flatMap(({ os }) => os?.previous ?? []))];
  return (
    <Section
      title="Operating system"
      description={
        <>
          Bare-metal nodes get their kernel and QEMU as <DocsLink page="guides/os-updates">a signed image</DocsLink>.
          Update other nodes with their package manager.
        </>
      }
      actions={
        <>
          <ActionButton
            action={{
              label: 'Roll back OS',
              permission,
              disabled: earlier.length === 0 && 'There is no previous image',
              run: () => openForm(UpdateOs, { machines, bareMetal, earlier }),
            }}
          />
          <ActionButton
            action={{
              label: 'Update OS',
              permission,
              disabled: bareMetal.length === 0 && 'There is no bare-metal node',
              run: () => openForm(UpdateOs, { machines, bareMetal }),
            }}
          />
        </>
      }
    >
      <Warnings
        items={rows.map(({ node, os }) => os?.failure && `the last update of \`${node}\` failed: ${os.failure}`)}
      />
      <Table
        label="operating systems"
        rows={rows}
        searchable={false}
        rowKey={({ node }) => node}
        empty={{ title: 'No machine has joined' }}
        columns={[
          { header: 'Node', value: ({ node }) => node },
          {
            header: 'Image',
            cell: ({ os }) => os && (os.running ? <Mono>{os.running}</Mono> : 'Not installed by Hearth'),
          },
          {
            header: 'Built',
            secondary: true,
            cell: ({ os }) => <Time value={os?.built_at_s && os.built_at_s * 1000} />,
          },
          { header: 'Kernel', secondary: true, value: ({ os }) => os?.kernel },
          { header: 'Previous', secondary: true, cell: ({ os }) => <Mono>{os?.previous}</Mono> },
          {
            header: 'Update',
            cell: ({ os, error }) =>
              error ? <Message text={error.message} /> : os?.running && <StateBadge state={os.activity} />,
          },
        ]}
      />
    </Section>
  );
}

/** With `earlier`, it is a rollback to one of those images. */
function UpdateOs({
  machines,
  bareMetal,
  earlier,
  onClose,
}: { machines: Machine[]; bareMetal: string[]; earlier?: string[] } & Closable) {
  const { values, set, bind } = useForm({
    files: [] as File[],
    to: earlier?.[0] ?? '',
    nodes: bareMetal,
    restartVms: false,
    replaceKey: false,
    timeout: undefined as number | undefined,
  });
  const { files, to, nodes, restartVms, replaceKey, timeout } = values;
  const transfer = useTransfer();
  const submit = () =>
    transfer.run('Reading the image…', async (signal, report) => {
      const options = { nodes, restart_vms: restartVms, health_timeout_s: timeout };
      if (earlier) {
        await startRollout({ kind: 'os_rollback', target: to, ...options });
        return toast.success(`Started the rollback to image ${to}`);
      }
      const { id, signed, uploads } = await readImage(files, replaceKey);
      await uploadAndStart({ kind: 'os_update', image: signed, ...options }, { machines, uploads, signal, report });
      toast.success(`Started the update to image ${id}`);
    });
  return (
    <FormDialog
      title={earlier ? 'Roll back the operating system' : 'Update the operating system'}
      description="One node at a time is drained and rebooted. A node that fails falls back and stops the rollout."
      submitLabel="Drain and reboot"
      disabled={nodes.length === 0}
      onClose={onClose}
      cli={cli(
        'metal',
        'os',
        earlier ? ['rollback', flag('to', to)] : ['update', 'DIRECTORY'],
        flag('node', nodes.join()),
        flag('restart-vms', restartVms),
        flag('replace-key', replaceKey),
        flag('health-timeout', timeout),
      )}
      onSubmit={submit}
    >
      {earlier ? (
        <SelectField label="Image" options={earlier} {...bind('to')} />
      ) : (
        <Field label="Image files" hint={`Choose all of ${IMAGE_FILES.join(', ')}.`}>
          {(field) => (
            <input
              type="file"
              multiple
              required
              {...field}
              onChange={({ target }) => set({ files: [...(target.files ?? [])] })}
            />
          )}
        </Field>
      )}
      <CheckboxGroup label="Nodes" options={bareMetal} {...bind('nodes')} />
      <Checkbox
        label="Restart VMs that cannot migrate"
        hint="Otherwise such a VM stops the rollout. With fewer than three control-plane nodes, rebooting one kills all HA guests, so stop those first."
        {...bind('restartVms')}
      />
      <Advanced>
        <NumberField
          label="Health timeout (seconds)"
          min={60}
          max={7200}
          placeholder={String(HEALTH_TIMEOUT_S)}
          {...bind('timeout')}
        />
        {!earlier && <Checkbox label="Trust this image’s key instead of the present one" {...bind('replaceKey')} />}
      </Advanced>
      {transfer.progress}
    </FormDialog>
  );
}
