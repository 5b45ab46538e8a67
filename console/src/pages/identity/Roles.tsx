import { useQuery } from '@tanstack/react-query';
import { Plus, UserCog } from 'lucide-react';
import { aegis, type Aegis } from '../../api/client';
import {
  Button,
  CheckboxGroup,
  FormDialog,
  NameField,
  Page,
  Properties,
  Table,
  TextField,
  useForm,
  type Actions,
} from '../../kit';
import { cli } from '../../lib/command';
import { plural } from '../../lib/format';
import { Chips, TextButton, openConfirm, openDetails, openForm, type Closable } from '../shared';
import { rolesQuery } from './queries';

type Role = Aegis['RoleView'];

const verbOf = (permission: string) => permission.slice(permission.lastIndexOf('.') + 1);

/** Permissions by their resource type, such as `vmc.vm`. */
function byType(permissions: string[]): [type: string, permissions: string[]][] {
  const types = new Map<string, string[]>();
  for (const permission of permissions.toSorted()) {
    const type = permission.slice(0, permission.lastIndexOf('.'));
    types.set(type, [...(types.get(type) ?? []), permission]);
  }
  return [...types];
}

const showRole = (role: Role) =>
  openDetails(
    `Role ${role.name}`,
    <Properties
      items={byType(role.actions).map(([type, permissions]) => [type, <Chips items={permissions.map(verbOf)} />])}
    />,
  );

export function Roles() {
  return (
    <Page
      title="Roles"
      description="Named sets of permissions."
      actions={
        <Button variant="primary" icon={Plus} permission="iam.role.create" onClick={() => openForm(RoleForm, {})}>
          Create role
        </Button>
      }
    >
      <Tabs tabs={[{ id: 'roles', label: 'Roles', content: <Table
        label="roles"
        query={useQuery(rolesQuery)}
        rowKey={(role) => role.name}
        empty={{ icon: UserCog, title: 'No roles' }}
        columns={[
          {
            header: 'Name',
            value: (role) => role.name,
            cell: (role) => <TextButton onClick={() => showRole(role)}>{role.name}</TextButton>,
          },
          {
            header: 'Owner',
            filter: true,
            value: (role) => (role.owner === 'root' ? 'cluster' : (role.owner ?? 'built-in')),
          },
          { header: 'Description', secondary: true, value: (role) => role.description },
          { header: 'Permissions', align: 'right', value: (role) => role.actions.length },
        ]}
        rowActions={roleActions}
      /> }, { id: 'applications', label: 'Application permissions', content: <Applications /> }]} />
    </Page>
  );
}

function roleActions(role: Role): Actions {
  const { name, owner } = role;
  const custom = { scope: owner ?? undefined, disabled: !owner && 'It is built in' };
  const remove = () =>
    openConfirm({
      title: `Delete role ${name}`,
      submitLabel: 'Delete role',
      loses: [`The role ${name} with its list of ${plural(role.actions.length, 'permission')}`],
      cli: cli('iam', 'role', 'delete', name),
      onSubmit: () => aegis.DELETE('/v1/roles/{role}', { params: { path: { role: name } } }),
    });
  return [
    {
      label: 'Edit',
      permission: 'iam.role.update',
      ...custom,
      run: () => editCurrent(aegis.GET('/v1/roles/{role}', { params: { path: { role: name } } }), (existing) => openForm(RoleForm, { existing, initial: existing.actions })),
    },
    { label: 'Duplicate', permission: 'iam.role.create', run: () => openForm(RoleForm, { initial: role.actions }) },
    { label: 'Delete', permission: 'iam.role.delete', ...custom, danger: true, separated: true, run: remove },
  ];
}

function RoleForm({ existing, initial = [], onClose }: { existing?: Role; initial?: string[] } & Closable) {
  const { values, bind } = useForm({ name: existing?.name ?? '', actions: initial, search: '' });
  const { name, search } = values;
  const actions = values.actions.toSorted();
  // The built-in role `admin` has every permission.
  const known = [...new Set(useQuery(rolesQuery).data?.flatMap((role) => role.actions))];
  const types = byType(known.filter((permission) => permission.includes(search.trim().toLowerCase())));
  return (
    <FormDialog
      title={existing ? `Edit role ${name}` : 'Create role'}
      submitLabel={existing ? 'Save' : 'Create role'}
      wide
      onClose={onClose}
      disabled={actions.length === 0}
      cli={cli('iam', 'role', existing ? 'set' : 'create', name, actions)}
      onSubmit={() =>
        existing
          ? aegis.PUT('/v1/roles/{role}', { params: { path: { role: name } }, headers: ifMatch(existing), body: { actions } })
          : aegis.POST('/v1/roles', { body: { name, actions } })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      <TextField
        label="Find permissions"
        type="search"
        placeholder="vmc.vm"
        hint={`${plural(actions.length, 'permission')} selected.`}
        {...bind('search')}
      />
      <div className="permission-list">
        {types.map(([type, permissions]) => (
          <CheckboxGroup
            key={type}
            label={type}
            options={permissions.map((value) => ({ value, label: verbOf(value) }))}
            {...bind('actions')}
          />
        ))}
        {types.length === 0 && <p className="muted">No permission matches.</p>}
      </div>
    </FormDialog>
  );
}
