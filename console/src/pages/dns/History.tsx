import { History as HistoryIcon, Undo2 } from 'lucide-react';
import { dns, unwrap, type Dns } from '../../api/client';
import { Button, Card, EmptyState, Loaded, Message, Time, toast } from '../../kit';
import { cli } from '../../lib/command';
import { plural } from '../../lib/format';
import { Diff, openPrompt, usePaged } from '../shared';
import { idOf, relative, scopeOf, zoneParams, type Zone } from './zone';

type Change = Dns['ZoneChange'];

const MAX_LINES = 20;

function diffOf(zone: Zone, change: Change, reverse = false): string[] {
  return change.changed.flatMap(({ name, before, after }) => {
    const [from, to] = reverse ? [after, before] : [before, after];
    const only = (sign: string, these: string[], others: string[]) =>
      these.filter((line) => !others.includes(line)).map((line) => `${sign} ${relative(name, zone)} ${line}`);
    return [...only('-', from, to), ...only('+', to, from)];
  });
}

export function History({ zone }: { zone: Zone }) {
  const { query, more } = usePaged(['zone-history', idOf(zone)], async (page_token) => {
    const page = await unwrap(
      dns.GET('/v1/zones/{zone}/history', { params: { ...zoneParams(zone), query: { limit: 25, page_token } } }),
    );
    return { ...page, items: page.changes };
  });
  return (
    <Loaded query={query}>
      {(changes) =>
        changes.length === 0 ? (
          <Card>
            <EmptyState
              icon={HistoryIcon}
              title="No changes yet"
              description="The last 1000 changes are kept here, and can be undone."
            />
          </Card>
        ) : (
          <>
            <ol className="timeline" aria-label="Changes">
              {changes.map((change) => (
                <Entry key={change.id} zone={zone} change={change} />
              ))}
            </ol>
            {more}
          </>
        )
      }
    </Loaded>
  );
}

function Entry({ zone, change }: { zone: Zone; change: Change }) {
  const diff = diffOf(zone, change);
  const undo = () =>
    openPrompt({
      title: 'Undo change',
      description: 'This makes a new change with the following effect.',
      children: <Diff lines={diffOf(zone, change, true)} />,
      submitLabel: 'Undo change',
      wide: true,
      cli: cli('dns', 'undo', idOf(zone), change.id),
      onSubmit: () =>
        dns
          .POST('/v1/zones/{zone}/history/{id}/undo', { params: { path: { zone: idOf(zone), id: change.id } } })
          .then(() => toast.success('Undid the change')),
    });
  return (
    <li>
      <div className="timeline-header">
        <div>
          <strong>
            <Message text={change.what} />
          </strong>
          <div className="muted">
            {change.actor} · <Time value={change.when_s * 1000} />
          </div>
        </div>
        {change.can_undo && (
          <Button small icon={Undo2} permission="dns.record.create" scope={scopeOf(zone)} onClick={undo}>
            Undo
          </Button>
        )}
      </div>
      {diff.length > 0 && <Diff lines={diff.slice(0, MAX_LINES)} />}
      {diff.length > MAX_LINES && <p className="muted">And {plural(diff.length - MAX_LINES, 'more record')}.</p>}
      {!change.can_undo && (
        <p className="muted">
          {plural(change.names, 'name')} changed. This change was not recorded in full, so it cannot be undone.
        </p>
      )}
    </li>
  );
}
