import { useQuery } from '@tanstack/react-query';
import { Ellipsis, Monitor, SquareTerminal, type LucideIcon } from 'lucide-react';
import { lazy, Suspense, type ReactNode } from 'react';
import { unwrap, vmc } from '../../api/client';
import {
  ActionButton,
  Button,
  Card,
  EmptyState,
  Loaded,
  Loading,
  Menu,
  Message,
  missingPermission,
  Notice,
  Page,
  Tabs,
  useCan,
  useParam,
  useProject,
} from '../../kit';
import { sentence } from '../../lib/format';
import { Warnings } from '../shared';
import { Backups } from './Backups';
import { ContainerOutput } from './ContainerOutput';
import { Disks } from './Disks';
import { Nics } from './Nics';
import { Operations } from './Operations';
import { describePending } from './settings';
import { Snapshots } from './Snapshots';
import { Summary } from './Summary';
import { useVmActions } from './useVmActions';
import { about, type Vm } from './vm';
import { stateTone, VmState } from './VmState';
import './vms.css';

const Metrics = lazy(async () => ({ default: (await import('../metrics/Metrics')).Metrics }));
const SerialConsole = lazy(() => import('./SerialConsole'));
const Screen = lazy(() => import('./Screen'));

export function VmDetail() {
  const project = useProject();
  const name = useParam('vm');
  const actionsOf = useVmActions();
  const query = useQuery({
    queryKey: ['vm', project, name],
    queryFn: () => unwrap(vmc.GET('/v1/projects/{project}/vms/{vm}', about({ project, name }))),
    refetchInterval: 2000,
  });
  const vm = query.error ? undefined : query.data;
  const actions = vm && actionsOf(vm);
  return (
    <Page
      title={name}
      breadcrumbs={[{ label: 'Virtual machines', to: `/projects/${project}/vms` }]}
      badge={vm && <VmState vm={vm} />}
      actions={
        actions && (
          <>
            {actions.main.map((action) => (
              <ActionButton key={action.label} action={action} />
            ))}
            <Menu actions={actions.more}>
              <Button icon={Ellipsis} aria-label="More actions" />
            </Menu>
          </>
        )
      }
    >
      <Loaded query={query}>{(loaded) => <Sections vm={loaded} />}</Loaded>
    </Page>
  );
}

function Sections({ vm }: { vm: Vm }) {
  const loadMetrics = (since_s: number) =>
    unwrap(vmc.GET('/v1/projects/{project}/vms/{vm}/metrics', { params: { ...about(vm).params, query: { since_s } } }));
  return (
    <>
      {vm.state_reason && (vm.state !== 'stopped' || vm.desired_power === 'on') && (
        <Notice tone={stateTone(vm) === 'danger' ? 'danger' : 'info'}>
          <Message text={sentence(vm.state_reason)} />
        </Notice>
      )}
      <Warnings items={vm.warnings} />
      {vm.rescue_image && <Notice tone="warning">In rescue mode: it boots the image {vm.rescue_image}.</Notice>}
      {!!vm.pending?.length && (
        <Notice title="Some changes take effect at the next reboot">
          <ul>
            {vm.pending.map((change) => (
              <li key={change.field}>{describePending(change)}</li>
            ))}
          </ul>
        </Notice>
      )}
      <Tabs
        tabs={[
          { id: 'summary', label: 'Summary', content: <Summary vm={vm} /> },
          !!vm.container && {
            id: 'output',
            label: 'Output',
            content: <ContainerOutput key={`${vm.id} ${vm.started_at}`} vm={vm} />,
          },
          {
            id: 'metrics',
            label: 'Metrics',
            content: (
              <Suspense fallback={<Loading />}>
                <Metrics queryKey={['vm', vm.id]} load={loadMetrics} />
              </Suspense>
            ),
          },
          {
            id: 'console',
            label: 'Serial console',
            content: (
              <WhileRunning vm={vm} icon={SquareTerminal}>
                <SerialConsole vm={vm} />
              </WhileRunning>
            ),
          },
          !vm.container && {
            id: 'screen',
            label: 'Screen',
            content: (
              <WhileRunning vm={vm} icon={Monitor}>
                <Screen vm={vm} />
              </WhileRunning>
            ),
          },
          { id: 'disks', label: 'Disks', content: <Disks vm={vm} /> },
          { id: 'nics', label: 'Network', content: <Nics vm={vm} /> },
          !vm.container && { id: 'snapshots', label: 'Snapshots', content: <Snapshots vm={vm} /> },
          { id: 'backups', label: 'Backups', content: <Backups vm={vm} /> },
          { id: 'operations', label: 'Tasks', content: <Operations vm={vm} /> },
        ]}
      />
    </>
  );
}

/** A failed WebSocket handshake does not tell the page why, so the usual reasons are checked first. */
function WhileRunning({ vm, icon, children }: { vm: Vm; icon: LucideIcon; children: ReactNode }) {
  const allowed = useCan()('vmc.vm.console');
  if (allowed && (vm.state === 'running' || vm.state === 'stopping'))
    return <Suspense fallback={<Loading />}>{children}</Suspense>;
  return (
    <Card>
      {allowed ? (
        <EmptyState icon={icon} title="The VM is not running" description="This connects as soon as it runs." />
      ) : (
        <EmptyState
          icon={icon}
          title="Permission denied"
          description={<Message text={missingPermission('vmc.vm.console')} />}
        />
      )}
    </Card>
  );
}
