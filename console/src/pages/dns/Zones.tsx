import { useQuery } from '@tanstack/react-query';
import { Globe, Plus } from 'lucide-react';
import { Badge, Button, LABELS_COLUMN, Link, Page, Table, Tabs, useProject } from '../../kit';
import { labelActions, openForm, projectPath, zonesQuery } from '../shared';
import { zoneActions } from './actions';
import { TsigKeys } from './TsigKeys';
import { idOf, titleOf, scopeOf, typeOf } from './zone';
import { CreateZone } from './zoneForms';

export function Zones() {
  const project = useProject();
  const query = useQuery({
    ...zonesQuery,
    select: (zones) => zones.filter((zone) => (zone.project ?? project) === project),
  });
  return (
    <Page
      title="DNS"
      description="The project’s zones, and those of the cluster that you can see."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="dns.zone.create"
          onClick={() => openForm(CreateZone, { project })}
        >
          Create zone
        </Button>
      }
    >
      <Tabs
        tabs={[
          {
            id: 'zones',
            label: 'Zones',
            content: (
              <Table
                label="zones"
                query={query}
                rowKey={idOf}
                empty={{
                  icon: Globe,
                  title: 'No zones',
                  description: 'Create a zone, then add records or import its zone file.',
                }}
                columns={[
                  {
                    header: 'Zone',
                    value: titleOf,
                    cell: (zone) => <Link to={projectPath(project, 'dns', idOf(zone))}>{titleOf(zone)}</Link>,
                  },
                  { header: 'Type', filter: true, value: typeOf },
                  { header: 'Owner', secondary: true, value: (zone) => (zone.project ? 'project' : 'cluster') },
                  { header: 'Visibility', secondary: true, value: (zone) => zone.primary?.visibility },
                  {
                    header: 'DNSSEC',
                    secondary: true,
                    cell: (zone) => zone.signed && <Badge tone="success">signed</Badge>,
                  },
                  { header: 'Serial', secondary: true, align: 'right', value: (zone) => zone.serial },
                  LABELS_COLUMN,
                ]}
                rowActions={(zone) => [
                  typeOf(zone) !== 'built-in' && { ...labelActions.zone(idOf(zone), zone), scope: scopeOf(zone) },
                  ...zoneActions(zone),
                ]}
              />
            ),
          },
          { id: 'keys', label: 'TSIG keys', content: <TsigKeys project={project} /> },
        ]}
      />
    </Page>
  );
}
