import { useQueries, useQuery } from '@tanstack/react-query';
import { CircleArrowUp } from 'lucide-react';
import { useState } from 'react';
import { ActionButton, FileField, FormDialog, Message, Page, SelectField, Table, toast } from '../../kit';
import { cli, flag } from '../../lib/command';
import { capitalize } from '../../lib/format';
import { Standalone, useIsStandalone } from '../nodes/Standalone';
import {
  Chips,
  StateBadge,
  Warnings,
  machinesQuery,
  nodesQuery,
  openForm,
  operands,
  useTransfer,
  type Closable,
} from '../shared';
import { OsUpdates } from './OsUpdates';
import { RolloutProgress } from './RolloutProgress';
import {
  inUpgradeOrder,
  releaseName,
  releaseOf,
  releasesOf,
  startRollout,
  uploadAndStart,
  type Machine,
} from './rollout';

const permission = 'vmc.node.update';
const HOW =
  'One machine at a time restarts its services; VMs keep running. A machine that fails rolls back and stops the rollout.';

export function Upgrades() {
  const nodes = useQuery(nodesQuery).data;
  const { data: machines, error, refetch } = useQuery({ ...machinesQuery, select: inUpgradeOrder });
  const all = machines ?? [];
  const results = useQueries({
    queries: all.map((machine) => ({
      queryKey: ['releases', machine.node],
      queryFn: () => releasesOf(machine),
      refetchInterval: 5000,
    })),
  });
  const rows = machines?.map((machine, index) => ({
    machine,
    releases: results[index]?.data,
    error: results[index]?.error,
  }));
  const earlier = [...new Set(results.flatMap(({ data }) => data?.previous ?? []))];
  const none = all.length === 0 && 'There are no machines';
  return (
    <Page
      title="Upgrades"
      description="The release that each machine runs. An uploaded build is named by the start of its SHA-256."
      actions={
        <>
          <ActionButton
            action={{
              label: 'Roll back',
              permission,
              disabled: earlier.length === 0 && 'There is no previous release',
              run: () => openForm(RollBack, { earlier }),
            }}
          />
          <ActionButton
            variant="primary"
            action={{
              label: 'Upgrade',
              icon: CircleArrowUp,
              permission,
              disabled: none,
              run: () => openForm(Upgrade, { machines: all }),
            }}
          />
        </>
      }
    >
      <Warnings
        items={rows?.map(
          ({ machine, releases }) => releases?.failure && `\`${machine.node}\` rolled back: ${releases.failure}`,
        )}
      />
      {useIsStandalone() ? (
        <Standalone consequence="A rolling upgrade" />
      ) : (
        <Table
          label="machines"
          query={{ data: rows, error, refetch }}
          rowKey={({ machine }) => machine.node}
          empty={{ icon: CircleArrowUp, title: 'No machine has joined' }}
          columns={[
            { header: 'Node', value: ({ machine }) => machine.node },
            {
              header: 'Status',
              cell: ({ releases, error }) => (
                <StateBadge
                  state={
                    error ? 'unavailable' : !releases ? 'checking' : releases.unready.length > 0 ? 'unhealthy' : 'ready'
                  }
                />
              ),
            },
            {
              header: 'Version',
              value: ({ machine }) => nodes?.find(({ name }) => name === machine.node)?.agent_version,
            },
            { header: 'Release', value: ({ releases }) => releases && capitalize(releaseName(releases.running)) },
            {
              header: 'Previous',
              secondary: true,
              value: ({ releases }) => releases?.previous && capitalize(releaseName(releases.previous)),
            },
            {
              header: 'Not ready',
              secondary: true,
              cell: ({ releases, error }) =>
                error ? <Message text={error.message} /> : <Chips items={releases?.unready} />,
            },
          ]}
        />
      )}
      {all.length > 0 && <RolloutProgress />}
      {all.length > 0 && <OsUpdates machines={all} />}
    </Page>
  );
}

function Upgrade({ machines, onClose }: { machines: Machine[] } & Closable) {
  const [program, setProgram] = useState<File>();
  const transfer = useTransfer();
  const upgrade = () =>
    transfer.run('Reading the file…', async (signal, report) => {
      if (!program) return;
      const release = await releaseOf(program);
      const uploads = [{ file: program, release }];
      await uploadAndStart({ kind: 'upgrade', target: release }, { machines, uploads, signal, report });
      toast.success(`Started the upgrade to ${releaseName(release)}`);
    });
  return (
    <FormDialog
      title="Upgrade the cluster"
      description={HOW}
      submitLabel="Upgrade"
      onClose={onClose}
      cli={cli('cluster', 'upgrade', operands(program?.name ?? ''))}
      onSubmit={upgrade}
    >
      <FileField
        label="The new hearthd binary"
        required
        hint="Once it is uploaded, the cluster upgrades by itself."
        onChange={setProgram}
      />
      {transfer.progress}
    </FormDialog>
  );
}

function RollBack({ earlier, onClose }: { earlier: string[] } & Closable) {
  const [release, setRelease] = useState(earlier[0] ?? '');
  async function rollBack() {
    await startRollout({ kind: 'rollback', target: release });
    toast.success(`Started the rollback to ${releaseName(release)}`);
  }
  return (
    <FormDialog
      title="Roll back the cluster"
      description={HOW}
      submitLabel="Roll back"
      onClose={onClose}
      cli={cli('cluster', 'rollback', flag('to', release))}
      onSubmit={rollBack}
    >
      <SelectField
        label="Release"
        options={earlier.map((value) => ({ value, label: capitalize(releaseName(value)) }))}
        value={release}
        onChange={setRelease}
      />
    </FormDialog>
  );
}
