import { useQuery } from '@tanstack/react-query';
import { Route } from 'lucide-react';
import { useState } from 'react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import { vmsQuery } from '../../api/queries';
import {
  Badge,
  Button,
  Card,
  Checkbox,
  EmptyState,
  Equivalent,
  ErrorNotice,
  FieldRow,
  Link,
  Message,
  Notice,
  Page,
  useForm,
  useProject,
  useSubmit,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { sentence } from '../../lib/format';
import { SuggestField, inPath, operands, projectPath } from '../shared';

const toneOf = (verdict: string) => (verdict === 'allowed' ? 'success' : verdict === 'dropped' ? 'danger' : 'warning');

export function Trace() {
  const project = useProject();
  const { values, bind } = useForm({ from: '', to: '', traffic: 'tcp:22', ipv6: false });
  const [result, setResult] = useState<{ packet: typeof values; trace: Vmc['Trace'] }>();
  const ends = [...(useQuery(vmsQuery(project)).data ?? []).map(({ name }) => name), 'outside'];
  const { busy, error, submit } = useSubmit(async () => {
    setResult(undefined);
    setResult({
      packet: values,
      trace: await unwrap(
        vmc.GET('/v1/projects/{project}/network-trace', { params: { ...inPath(project), query: values } }),
      ),
    });
  });
  return (
    <Page
      title="Packet trace"
      description="Find the rule or the missing route that decides about a connection. Nothing is sent."
    >
      <Card>
        <form className="stack" onSubmit={submit}>
          <FieldRow>
            <SuggestField
              label="From"
              required
              suggestions={ends}
              hint="A VM, VM/NIC, an address or “outside”."
              {...bind('from')}
            />
            <SuggestField label="To" required suggestions={ends} {...bind('to')} />
            <SuggestField
              label="Traffic"
              required
              suggestions={['tcp:22', 'tcp:443', 'udp:53', 'icmp']}
              hint="One protocol and port."
              {...bind('traffic')}
            />
          </FieldRow>
          <div className="row">
            <Button type="submit" variant="primary" busy={busy}>
              Trace
            </Button>
            <Checkbox label="Use IPv6" {...bind('ipv6')} />
          </div>
          <Equivalent
            cli={cli(
              'network',
              'trace',
              flag('ipv6', values.ipv6),
              flag('project', project),
              operands(values.from, values.to, values.traffic),
            )}
          />
        </form>
      </Card>
      <ErrorNotice error={error} />
      <div className="stack" role="status">
        {result && (
          <>
            <Notice tone={toneOf(result.trace.verdict)} title={sentence(result.trace.verdict)}>
              <p>
                {result.packet.traffic} from {result.trace.source ?? result.packet.from} to{' '}
                {result.trace.destination ?? result.packet.to}
              </p>
            </Notice>
            <Steps project={project} steps={result.trace.steps} />
          </>
        )}
      </div>
      {!result && error == null && <EmptyState icon={Route} title="Describe a packet to trace" />}
    </Page>
  );
}

function Steps({ project, steps }: { project: string; steps: Vmc['TraceStep'][] }) {
  return (
    <ol className="timeline" aria-label="Steps">
      {steps.map(({ stage, verdict, detail, security_group: group }, index) => (
        <li key={index}>
          <div className="timeline-header">
            <div>
              <strong>{stage.charAt(0).toUpperCase() + stage.slice(1)}</strong>
              <div className="muted">
                <Message text={sentence(detail)} />{' '}
                {group && <Link to={projectPath(project, 'security-groups', group)}>Open {group}</Link>}
              </div>
            </div>
            <Badge tone={toneOf(verdict)}>{verdict}</Badge>
          </div>
        </li>
      ))}
    </ol>
  );
}
