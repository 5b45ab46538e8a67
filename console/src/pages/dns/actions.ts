import { dns, unwrap } from '../../api/client';
import { toast, type Actions } from '../../kit';
import { cli } from '../../lib/command';
import { plural } from '../../lib/format';
import { downloadFile, editCurrent, openConfirm, openForm } from '../shared';
import { ImportZone } from './ImportZone';
import { PromoteZone } from './keyImport';
import { apexOf, idOf, scopeOf, titleOf, typeOf, zoneParams, type Zone } from './zone';
import { editZone } from './zoneForms';

export function zoneActions(zone: Zone, onDeleted?: () => void): Actions {
  const [name, type, scope, params] = [apexOf(zone), typeOf(zone), scopeOf(zone), zoneParams(zone)];
  const remove = () =>
    openConfirm({
      title: `Delete zone ${titleOf(zone)}`,
      submitLabel: 'Delete zone',
      loses: zone.primary
        ? [
            `The records of ${plural(zone.primary.names, 'name')}`,
            'The history of changes',
            zone.signed && 'The DNSSEC keys',
          ]
        : ['This copy of the zone. Its primaries are not affected.'],
      typeToConfirm: name,
      cli: cli('dns', 'zone', 'delete', idOf(zone), '--force'),
      async onSubmit() {
        await dns.DELETE('/v1/zones/{zone}', { params });
        toast.success(`Deleted zone ${titleOf(zone)}`);
        onDeleted?.();
      },
    });
  return [
    type !== 'secondary' && {
      label: 'Import zone file',
      permission: 'dns.record.create',
      scope,
      run: () => openForm(ImportZone, { zone }),
    },
    {
      label: 'Export zone file',
      run: async () =>
        downloadFile(await unwrap(dns.GET('/v1/zones/{zone}/file', { params, parseAs: 'blob' })), `${name}.zone`),
    },
    type !== 'built-in' && {
      label: 'Edit settings',
      permission: 'dns.zone.update',
      scope,
      run: () => editCurrent(dns.GET('/v1/zones/{zone}', { params }), editZone),
    },
    type === 'secondary' && {
      label: 'Promote to primary',
      permission: 'dns.zone.create',
      scope,
      run: () => openForm(PromoteZone, { zone }),
    },
    type !== 'built-in' && {
      label: 'Delete',
      permission: 'dns.zone.delete',
      scope,
      danger: true,
      separated: true,
      run: remove,
    },
  ];
}
