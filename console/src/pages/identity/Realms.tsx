import { useQuery } from '@tanstack/react-query';
import { Import } from 'lucide-react';
import { aegis, listAll, type Aegis } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { Copyable, Table } from '../../kit';
import { cli } from '../../lib/command';
import { editCurrent, openConfirm, openSettings } from '../shared';

type Realm = Aegis['Realm'];
const paramsOf = (realm: string) => ({ path: { realm } });

const editRealm = (realm: Realm) =>
  openSettings<Aegis['RealmUpdate']>({
    title: `Edit realm ${realm.name}`,
    submitLabel: 'Save',
    isEdit: true,
    settings: {
      issuer: {
        label: 'Issuer in Keycloak',
        placeholder: `https://sso.example.org/realms/${realm.name}`,
        hint: 'Set it if that host name will lead to this cluster. The realm then signs with its imported keys.',
      },
      delete_imported_keys: realm.imported_keys.length > 0 && {
        label: 'Delete the imported signing keys',
        kind: 'checkbox',
        hint: 'A key of the realm’s own signs from then on.',
      },
    },
    initial: { issuer: realm.keeps_issuer ? realm.issuer : '' },
    cli: ({ changeFlags }) => cli('iam', 'realm', 'update', realm.name, changeFlags),
    onSubmit: ({ changes }) =>
      aegis.PATCH('/v1/realms/{realm}', { params: paramsOf(realm.name), headers: ifMatch(realm), body: changes }),
  });

const deleteRealm = (name: string) =>
  openConfirm({
    title: `Delete realm ${name}`,
    submitLabel: 'Delete realm',
    loses: ['Its client scopes and signing keys. Its users and groups stay.'],
    typeToConfirm: name,
    cli: cli('iam', 'realm', 'delete', name),
    onSubmit: () => aegis.DELETE('/v1/realms/{realm}', { params: paramsOf(name) }),
  });

export function Realms() {
  const query = useQuery({
    queryKey: ['realms'],
    queryFn: () => listAll((query) => aegis.GET('/v1/realms', { params: { query } })),
  });
  const permission = 'iam.provider.set';
  return (
    <Table
      label="realms"
      query={query}
      rowKey={(realm) => realm.name}
      empty={{
        icon: Import,
        title: 'No realms',
        description: 'Import a Keycloak export on the page Users. Its applications then keep working without a change.',
      }}
      columns={[
        { header: 'Name', value: (realm) => realm.name },
        { header: 'Issuer', value: (realm) => realm.issuer, cell: (realm) => <Copyable text={realm.issuer} /> },
        { header: 'Group of its users', secondary: true, value: (realm) => realm.group },
      ]}
      rowActions={({ name }) => [
        {
          label: 'Edit',
          permission,
          run: () => editCurrent(aegis.GET('/v1/realms/{realm}', { params: paramsOf(name) }), editRealm),
        },
        { label: 'Delete', permission, danger: true, run: () => deleteRealm(name) },
      ]}
    />
  );
}
