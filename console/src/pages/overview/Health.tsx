import { useQuery } from '@tanstack/react-query';
import { useEffect, useState } from 'react';
import { monitor, unwrap } from '../../api/client';
import { isDenied } from '../../api/errors';
import { Badge, ErrorNotice, Link, Message, Notice } from '../../kit';
import { plural, sentence } from '../../lib/format';
import { vmPage } from '../vms/vm';
import { stateName, stateTone } from '../vms/VmState';
import { pollUnlessDenied } from './polling';
import type { OverviewVm } from './useOverviewVms';

/** A liveness check takes less, so a late one is itself a sign of trouble, such as an election in Chainfire. */
const LATE_MS = 3000;
const MAX_SHOWN = 4;

/** The health report waits up to 20 seconds for what hangs; the liveness check names it in the meantime. */
export function useHealth() {
  const { data, error } = useQuery({
    queryKey: ['overview', 'health'],
    queryFn: () => unwrap(monitor.GET('/v1/monitoring/health')),
    ...pollUnlessDenied,
  });
  const liveness = useQuery({
    queryKey: ['overview', 'liveness'],
    queryFn: () => unwrap(monitor.GET('/v1/monitoring/liveness')),
    ...pollUnlessDenied,
  });
  const { isFetching } = liveness;
  const [isLate, setLate] = useState(false);
  useEffect(() => {
    const timer = setTimeout(() => setLate(isFetching), isFetching ? LATE_MS : 0);
    return () => clearTimeout(timer);
  }, [isFetching]);
  return {
    isLate,
    report: error ? undefined : data,
    error: isDenied(error) ? null : error,
    unresponsive: liveness.error ? [] : (liveness.data?.unresponsive ?? []),
  };
}

export type Health = ReturnType<typeof useHealth>;

export function HealthBadge({ health: { report, error, unresponsive, isLate } }: { health: Health }) {
  if (error)
    return (
      <Badge tone="danger" dot>
        Health unknown
      </Badge>
    );
  if ((report && !report.healthy) || unresponsive.length > 0)
    return (
      <Badge tone="danger" dot>
        Unhealthy
      </Badge>
    );
  if (isLate)
    return (
      <Badge tone="warning" busy>
        Waiting for nodes to respond
      </Badge>
    );
  if (!report) return null;
  const warnings = report.findings.length;
  return (
    <Badge tone={warnings ? 'warning' : 'success'} dot>
      {warnings ? `Healthy, ${plural(warnings, 'warning')}` : 'Healthy'}
    </Badge>
  );
}

/** What does not respond, failed VMs and critical findings; warnings are folded away. */
export function Alerts({ health: { report, error, unresponsive }, vms }: { health: Health; vms: OverviewVm[] }) {
  const failed = vms.filter((vm) => stateTone(vm) === 'danger' || vm.state === 'unknown');
  const findings = (severity: string) =>
    (report?.findings ?? [])
      .filter((finding) => finding.severity === severity)
      .map(({ node, cause, fix }, index) => (
        <Notice
          key={index}
          tone={severity === 'critical' ? 'danger' : 'warning'}
          title={
            <>
              {node && `${node}: `}
              <Message text={node ? cause : sentence(cause)} />
            </>
          }
        >
          <Message text={sentence(fix)} />
        </Notice>
      ));
  const isDiagnosed = (name: string) =>
    report?.findings.some(({ node, severity }) => node === name && severity === 'critical');
  const silentNodes = [...new Set(unresponsive.map(({ node }) => node))].filter((node) => !isDiagnosed(node));
  const urgent = [
    ...silentNodes.map((name) => {
      const processes = unresponsive.flatMap(({ node, process }) => (node === name && process ? [process] : []));
      const title =
        processes.length > 0 ? `${name}: no response from ${processes.join(', ')}` : `${name} is not responding`;
      return <Notice key={name} tone="danger" title={title} />;
    }),
    ...findings('critical'),
    ...failed.slice(0, 100).map((vm) => (
      <Notice
        key={vm.id}
        tone="danger"
        title={
          <>
            VM <Link to={vmPage(vm)}>{vm.name}</Link>{' '}
            {vm.state === 'unknown' ? 'is in an unknown state' : `has ${stateName(vm)}`}
          </>
        }
      >
        {vm.state_reason && <Message text={sentence(vm.state_reason)} />}
      </Notice>
    )),
  ];
  const all = [...urgent, ...findings('warning')];
  const shown = Math.min(urgent.length, MAX_SHOWN);
  return (
    <section className="alerts" aria-label="Alerts" aria-live="polite">
      <ErrorNotice error={error} title="Cannot check the cluster's health" />
      {all.slice(0, shown)}
      {all.length > shown && (
        <details className="advanced">
          <summary>{plural(all.length - shown, shown ? 'more alert' : 'warning')}</summary>
          <div className="alerts">{all.slice(shown)}</div>
        </details>
      )}
    </section>
  );
}
