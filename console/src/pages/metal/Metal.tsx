import { useQuery } from '@tanstack/react-query';
import { Cpu } from 'lucide-react';
import { kindling, unwrap } from '../../api/client';
import {
  Badge,
  Card,
  CodeBlock,
  Link,
  Meter,
  Notice,
  Page,
  Properties,
  Section,
  Table,
  Time,
  useGo,
  useParam,
} from '../../kit';
import { formatBytes } from '../../lib/format';
import { Standalone, useIsStandalone } from '../nodes/Standalone';
import { DetailPage, Mono, StateBadge, listAllOf, pagePath } from '../shared';
import { machineActions, type Machine } from './actions';

const LIVE_MS = 3000;
const STEPS = ['verify', 'disk', 'partition', 'format', 'copy', 'configure', 'boot', 'finish'];

const hardwareOf = ({ facts }: Machine) => `${facts.cpus} CPUs, ${formatBytes(facts.memory_bytes)}`;

function Progress({ machine: { state, last } }: { machine: Machine }) {
  if (!last || state !== 'installing') return null;
  const done = STEPS.indexOf(last.step) + Number(last.outcome === 'done');
  return (
    <Meter
      progress
      label={last.outcome === 'failed' ? `${last.step} failed, retrying` : last.step}
      value={done}
      max={STEPS.length}
      text={`${done} of ${STEPS.length} steps`}
    />
  );
}

export function Metal() {
  return (
    <Page
      title="Bare metal"
      description="Machines that booted from the network. An approved one installs itself and joins the cluster."
    >
      {useIsStandalone() ? <Standalone consequence="Network boot" /> : <Tabs tabs={[{ id: 'machines', label: 'Machines', content: <Machines /> }, { id: 'bmcs', label: 'Power control', content: <Bmcs /> }]} />}
    </Page>
  );
}

function Machines() {
  const query = useQuery({
    queryKey: ['metal'],
    queryFn: () =>
      listAllOf(
        (query) => kindling.GET('/v1/metal', { params: { query } }),
        (body) => body.machines,
      ),
    refetchInterval: LIVE_MS,
  });
  return (
    <Table
      label="machines"
      query={query}
      rowKey={(machine) => machine.machine}
      empty={{
        icon: Cpu,
        title: 'No machine has booted from the network',
        description: (
          <>
            On a control-plane node, run <code>./hearth metal image</code> and <code>hearth metal dhcp</code>. Then
            power the machines on.
          </>
        ),
      }}
      columns={[
        {
          header: 'MAC address',
          value: (machine) => machine.machine,
          cell: ({ machine }) => <Link to={pagePath('metal', machine)}>{machine}</Link>,
        },
        {
          header: 'State',
          filter: true,
          value: (machine) => machine.state,
          cell: (machine) => <StateBadge state={machine.state} />,
        },
        { header: 'Node', secondary: true, value: (machine) => machine.node },
        { header: 'Model', secondary: true, value: (machine) => machine.facts.model },
        { header: 'Hardware', secondary: true, value: hardwareOf },
        {
          header: 'Installation',
          secondary: true,
          cell: (machine) => (machine.state === 'installing' ? <Progress machine={machine} /> : null),
        },
      ]}
      rowActions={(machine) => machineActions(machine)}
    />
  );
}

export function MetalPage() {
  const mac = useParam('machine');
  const go = useGo();
  const query = useQuery({
    queryKey: ['metal', mac],
    queryFn: () => unwrap(kindling.GET('/v1/metal/{machine}', { params: { path: { machine: mac } } })),
    refetchInterval: LIVE_MS,
  });
  return (
    <DetailPage
      title={mac}
      parent={{ label: 'Bare metal', to: '/metal' }}
      query={query}
      badge={({ state }) => <StateBadge state={state} />}
      actions={(machine) => machineActions(machine, () => go('/metal'))}
    >
      {(machine) => (
        <>
          {machine.state === 'doubted' && (
            <Notice tone="warning" title="The fingerprint has changed since the approval">
              <p>
                The machine restarted, or another one uses its MAC address. Compare the fingerprint with its console,
                and approve it again.
              </p>
            </Notice>
          )}
          <Card>
            <Progress machine={machine} />
            <Properties
              items={[
                ['Node', machine.node],
                ['Model', machine.facts.model],
                ['Serial number', machine.facts.serial],
                ['Hardware', `${hardwareOf(machine)}, ${machine.facts.firmware.toUpperCase()}`],
                ['Fingerprint', <Mono>{machine.fingerprint}</Mono>],
                ['Last seen', <Time value={machine.seen_s * 1000} />],
              ]}
            />
          </Card>
          <Disks machine={machine} />
          <InstallLog mac={mac} />
        </>
      )}
    </DetailPage>
  );
}

function Disks({ machine }: { machine: Machine }) {
  return (
    <Section title="Disks">
      <Table
        label="disks"
        rows={machine.facts.disks}
        searchable={false}
        rowKey={(disk) => disk.name}
        empty={{ title: 'The machine reports no disks' }}
        columns={[
          { header: 'Device', value: (disk) => disk.name },
          { header: 'Model', secondary: true, value: (disk) => disk.model },
          { header: 'Serial number', secondary: true, cell: (disk) => <Mono>{disk.serial}</Mono> },
          { header: 'Size', align: 'right', cell: (disk) => formatBytes(disk.size_bytes) },
          {
            header: 'Contents',
            cell: (disk) =>
              disk.serial === machine.disk ? (
                <Badge tone="info">system disk</Badge>
              ) : disk.in_use ? (
                <Badge tone="warning">has data</Badge>
              ) : (
                'blank'
              ),
          },
        ]}
      />
    </Section>
  );
}

function InstallLog({ mac }: { mac: string }) {
  const query = useQuery({
    queryKey: ['metal-log', mac],
    queryFn: () =>
      listAllOf(
        (query) => kindling.GET('/v1/metal/{machine}/log', { params: { path: { machine: mac }, query } }),
        (body) => body.entries.toReversed(),
      ),
    refetchInterval: LIVE_MS,
  });
  return (
    <Section title="Installation log">
      <Table
        label="installation steps"
        query={query}
        searchable={false}
        rowKey={(entry) => String(entry.number)}
        empty={{ title: 'The installation has not started' }}
        columns={[
          { header: 'Time', secondary: true, cell: (entry) => <Time value={entry.at_s * 1000} /> },
          { header: 'Step', cell: (entry) => entry.step },
          { header: 'Outcome', cell: (entry) => <StateBadge state={entry.outcome} busy={false} /> },
          { header: 'Output', cell: (entry) => entry.log.trim() && <CodeBlock text={entry.log.trim()} /> },
        ]}
      />
    </Section>
  );
}
