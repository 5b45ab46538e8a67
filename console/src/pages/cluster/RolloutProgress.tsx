import { useQuery } from '@tanstack/react-query';
import { kindling, unwrap } from '../../api/client';
import { ActionButton, Message, Notice, Properties, Section, Table, Time } from '../../kit';
import { Mono, StateBadge } from '../shared';

const TITLES: Record<string, string> = {
  upgrade: 'Upgrade',
  rollback: 'Rollback',
  os_update: 'OS update',
  os_rollback: 'OS rollback',
};

/** The running or the last rollout. The last response stays while the servers restart. */
export function RolloutProgress() {
  const rollout = useQuery({
    queryKey: ['rollout'],
    queryFn: () => unwrap(kindling.GET('/v1/rollout')),
    refetchInterval: 2000,
  }).data?.rollout;
  if (!rollout) return null;
  const { kind, target, state, is_cancelling, actor, started_s, machines, waiting_for, error } = rollout;
  const isRunning = state === 'running';
  return (
    <Section
      title={isRunning ? 'Running rollout' : 'Last rollout'}
      description={isRunning && 'The cluster continues it if you close this page.'}
      actions={
        (isRunning || state === 'failed') && (
          <ActionButton
            action={{
              label: isRunning ? 'Cancel rollout' : 'Dismiss',
              permission: 'vmc.node.update',
              disabled: is_cancelling && 'It stops once its current machine is back in service',
              run: () => kindling.POST('/v1/rollout/cancel', { body: {} }),
            }}
          />
        )
      }
    >
      {error && (
        <Notice tone="warning">
          <Message text={`${error.message}; ${error.hint}`} />
        </Notice>
      )}
      <Properties
        items={[
          ['Kind', TITLES[kind] ?? kind],
          ['Target', <Mono key="target">{target}</Mono>],
          ['State', <StateBadge key="state" state={is_cancelling ? 'cancelling' : state} busy={isRunning} />],
          ['Started', <Time key="started" value={started_s * 1000} />],
          ['Started by', actor],
          !!waiting_for && ['Waiting', waiting_for],
        ]}
      />
      <Table
        label="machines of the rollout"
        rows={machines}
        searchable={false}
        rowKey={({ node }) => node}
        empty={{ title: 'No machine' }}
        columns={[
          { header: 'Node', value: ({ node }) => node },
          {
            header: 'Step',
            cell: ({ step }) => <StateBadge state={step} busy={isRunning && step !== 'waiting' && step !== 'done'} />,
          },
        ]}
      />
    </Section>
  );
}
