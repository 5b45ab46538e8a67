import { useQuery } from '@tanstack/react-query';
import { dns, unwrap } from '../../api/client';
import { Badge, Card, Properties, Tabs, Time, useGo, useParam, useProject } from '../../kit';
import { Chips, DetailPage, Warnings, projectPath } from '../shared';
import { zoneActions } from './actions';
import { Dnssec } from './Dnssec';
import { History } from './History';
import { Records } from './Records';
import { typeOf, type Zone } from './zone';

export function ZonePage() {
  const project = useProject();
  const id = useParam('zone');
  const go = useGo();
  const parent = { label: 'DNS', to: projectPath(project, 'dns') };
  const query = useQuery({
    queryKey: ['zones', id],
    queryFn: () => unwrap(dns.GET('/v1/zones/{zone}', { params: { path: { zone: id } } })),
  });
  return (
    <DetailPage
      title={id.replace(/@.*:(.*)/, ' ($1)').replace(/@.*/, '')}
      parent={parent}
      query={query}
      badge={(zone) => <Badge>{typeOf(zone)}</Badge>}
      actions={(zone) => zoneActions(zone, () => go(parent.to))}
    >
      {(zone) => (
        <>
          <Warnings
            items={[zone.copy?.problem && `the last transfer failed: ${zone.copy.problem}`, ...(zone.warnings ?? [])]}
          />
          <Tabs
            tabs={[
              { id: 'records', label: 'Records', content: <Records zone={zone} /> },
              !zone.copy && { id: 'history', label: 'History', content: <History zone={zone} /> },
              !zone.copy && { id: 'dnssec', label: 'DNSSEC', content: <Dnssec zone={zone} /> },
              { id: 'settings', label: 'Settings', content: <Settings zone={zone} /> },
            ]}
          />
        </>
      )}
    </DetailPage>
  );
}

function Settings({ zone: { project, serial, primary, copy, secondary } }: { zone: Zone }) {
  const shared = primary ?? secondary;
  return (
    <Card>
      <Properties
        items={[
          ['Owner', project ? `Project ${project}` : 'The cluster'],
          ['Serial', serial],
          primary && ['Visibility', primary.visibility + (primary.approved ? ', approved' : '')],
          !!primary?.view && ['View', `${primary.view}, priority ${primary.view_priority}`],
          !!primary?.view && ['Clients of the view', <Chips items={primary.match_clients} />],
          !!shared?.allow_query && ['Allow queries from', <Chips items={shared.allow_query} />],
          shared && ['Allow transfers from', <Chips items={shared.allow_transfer} />],
          shared && ['Transfer keys', <Chips items={shared.transfer_keys} />],
          shared && [
            'Notify',
            <Chips items={[...shared.notify, ...(shared.notify_nameservers ? ['its name servers'] : [])]} />,
          ],
          primary && ['Update keys', <Chips items={primary.update_keys} />],
          !!primary?.producer && [
            'Catalog of',
            primary.producer === 'project' ? 'All zones of the project' : 'The zones assigned to it',
          ],
          !!secondary?.catalog && ['Catalog of', 'Its primaries’ zones'],
          shared && ['In catalogs', primary ? <Chips items={primary.catalogs} /> : shared.member_of],
          copy && ['Primary servers', <Chips items={copy.primaries} />],
          copy && ['TSIG key', copy.key],
          copy && ['Last transfer', <Time value={copy.refreshed_at} />],
        ]}
      />
    </Card>
  );
}
