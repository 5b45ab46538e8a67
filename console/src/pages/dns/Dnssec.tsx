import { useQuery } from '@tanstack/react-query';
import { ShieldCheck } from 'lucide-react';
import { dns, unwrap, type Dns } from '../../api/client';
import {
  ActionButton,
  Button,
  Card,
  CodeBlock,
  EmptyState,
  Loaded,
  Notice,
  Section,
  Table,
  Time,
  type Action,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { StateBadge, openPrompt } from '../shared';
import { apexOf, idOf, scopeOf, zoneParams, type Zone } from './zone';

const guard = (zone: Zone) => ({ permission: 'dns.zone.sign', scope: scopeOf(zone) });

export function Dnssec({ zone }: { zone: Zone }) {
  const params = zoneParams(zone);
  const query = useQuery({
    queryKey: ['dnssec', idOf(zone)],
    queryFn: () => unwrap(dns.GET('/v1/zones/{zone}/dnssec', { params })),
    enabled: !!zone.signed,
  });
  const sign = () =>
    openPrompt({
      title: `Sign ${apexOf(zone)}`,
      description: 'Resolvers validate the zone once you add its DS record to the parent zone.',
      submitLabel: 'Sign zone',
      cli: cli('dns', 'sign', idOf(zone)),
      onSubmit: () => dns.POST('/v1/zones/{zone}/dnssec', { params }),
    });
  if (zone.signed) return <Loaded query={query}>{(signed) => <Keys zone={zone} signed={signed} />}</Loaded>;
  return (
    <Card>
      <EmptyState
        icon={ShieldCheck}
        title="This zone is not signed"
        description="DNSSEC lets resolvers verify that its answers are authentic."
        action={
          <div className="row"><Button {...guard(zone)} onClick={() => openForm(ImportKeys, { zone })}>Import keys</Button><Button variant="primary" {...guard(zone)} onClick={sign}>
            Sign zone
          </Button></div>
        }
      />
    </Card>
  );
}

/** Tells the server which DS record the parent zone has now, which rollovers and unsigning wait for. */
function confirmDs(zone: Zone, tag: number | null): Action {
  const label = tag === null ? 'Confirm DS removal' : 'Confirm DS record';
  const run = () =>
    openPrompt({
      title: label,
      description: `Confirm only if the parent zone now has ${tag === null ? 'no DS record for this zone' : `exactly one DS record, of key ${tag}`}. Otherwise validating resolvers will fail.`,
      submitLabel: 'Confirm',
      cli: cli('dns', 'ds', idOf(zone), tag === null ? '--gone' : flag('seen', tag)),
      onSubmit: () => dns.PUT('/v1/zones/{zone}/dnssec/ds', { params: zoneParams(zone), body: { tag } }),
    });
  return { label, run, ...guard(zone) };
}

function keyActions(zone: Zone, { role, phase, tag }: Dns['SigningKey']): Actions {
  const roll = () =>
    openPrompt({
      title: `Roll the ${role.toUpperCase()}`,
      description:
        role === 'ksk'
          ? 'A new key is published. You must then replace the DS record in the parent zone.'
          : 'A new key is published and takes over by itself.',
      submitLabel: 'Start rollover',
      cli: cli('dns', 'roll', idOf(zone), role),
      onSubmit: () => dns.POST('/v1/zones/{zone}/dnssec/rolls', { params: zoneParams(zone), body: { role } }),
    });
  return [
    phase === 'active' && { label: 'Roll over', ...guard(zone), run: roll },
    role === 'ksk' && phase !== 'retired' && confirmDs(zone, tag),
  ];
}

function Keys({ zone, signed }: { zone: Zone; signed: Dns['SignedZone'] }) {
  const unsign = () =>
    openPrompt({
      title: `Unsign ${apexOf(zone)}`,
      description: 'The keys are deleted once the DS record has left the parent zone and resolvers’ caches.',
      submitLabel: 'Unsign zone',
      danger: true,
      cli: cli('dns', 'unsign', idOf(zone)),
      onSubmit: () => dns.DELETE('/v1/zones/{zone}/dnssec', { params: zoneParams(zone) }),
    });
  return (
    <>
      {signed.leaving && (
        <Notice
          tone="warning"
          title="The zone is being unsigned"
          action={<ActionButton small action={confirmDs(zone, null)} />}
        >
          <p>Remove its DS record from the parent zone, then confirm that here.</p>
        </Notice>
      )}
      {!signed.leaving && (
        <Card title="DS record" description="Give this to your registrar, or add it to the parent zone.">
          {signed.ds.length > 0 ? (
            <CodeBlock text={signed.ds.join('\n')} />
          ) : (
            <p className="muted">It appears when resolvers have had time to learn the key.</p>
          )}
        </Card>
      )}
      {!signed.leaving && <Signing zone={zone} signed={signed} />}<Section
        title="Keys"
        actions={
          !signed.leaving && (
            <ActionButton action={{ label: 'Unsign zone', danger: true, ...guard(zone), run: unsign }} />
          )
        }
      >
        <Table
          label="keys"
          rows={signed.keys}
          searchable={false}
          rowKey={(key) => `${key.role.toUpperCase()} ${key.tag}`}
          empty={{ title: 'No keys' }}
          columns={[
            { header: 'Role', value: (key) => key.role.toUpperCase() },
            { header: 'Key tag', value: (key) => key.tag },
            { header: 'Algorithm', secondary: true, value: algorithmOf }, { header: 'Phase', cell: (key) => <StateBadge state={key.phase} /> },
            { header: 'Since', secondary: true, cell: (key) => <Time value={key.since_s * 1000} /> },
            { header: 'DS can be added', secondary: true, cell: (key) => <Time value={key.ready_at} /> },
          ]}
          rowActions={(key) => keyActions(zone, key)}
        />
      </Section>
    </>
  );
}
