import { useQuery } from '@tanstack/react-query';
import { Plus, Users } from 'lucide-react';
import { useState } from 'react';
import { aegis, unwrap, type Aegis } from '../../api/client';
import { isKind } from '../../api/errors';
import {
  Badge,
  Button,
  Checkbox,
  FormDialog,
  Link,
  Page,
  Table,
  TextField,
  useForm,
  useGo,
  useParam,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { plural } from '../../lib/format';
import { DetailPage, boolFlag, openConfirm, openForm, openPrompt, operands, pagePath, type Closable } from '../shared';
import { groupsQuery } from './queries';
import { NO_SUBJECT, SubjectField, kindOf, nameOf } from './SubjectField';

type Group = Aegis['GroupView'];

const titleOf = (group: Group) => group.display_name ?? group.name;
const paramsOf = (group: string) => ({ path: { group } });
const changeMembers = ({ name }: Group, body: Pick<Aegis['GroupUpdate'], 'add' | 'remove'>) =>
  unwrap(aegis.PATCH('/v1/groups/{group}', { params: paramsOf(name), body }));

export function Groups() {
  return (
    <Page
      title="Groups"
      description="Grant a role to a group, and all of its members have it."
      actions={
        <Button variant="primary" icon={Plus} permission="iam.group.create" onClick={() => openForm(CreateGroup, {})}>
          Create group
        </Button>
      }
    >
      <Table
        label="groups"
        query={useQuery(groupsQuery)}
        rowKey={titleOf}
        empty={{
          icon: Users,
          title: 'No groups',
          description: 'Groups can contain users, service accounts and other groups.',
        }}
        columns={[
          {
            header: 'Name',
            value: titleOf,
            cell: (group) => <Link to={pagePath('groups', group.name)}>{titleOf(group)}</Link>,
          },
          { header: 'Members', value: (group) => group.members.length },
          { header: 'Second factor', secondary: true, cell: (group) => group.require_mfa && 'required' },
          { header: 'Directory', secondary: true, value: (group) => group.directory },
        ]}
        rowActions={(group) => groupActions(group)}
      />
    </Page>
  );
}

/** `go` is given on the group's own page, which moves or disappears with the group. */
function groupActions(group: Group, go?: (to: string) => void): Actions {
  const permission = 'iam.group.update';
  const remove = () =>
    openConfirm({
      title: `Delete group ${titleOf(group)}`,
      submitLabel: 'Delete group',
      loses: [
        `The group’s role bindings, and with them the access that they give its ${plural(group.members.length, 'member')}`,
      ],
      typeToConfirm: titleOf(group),
      cli: cli('iam', 'group', 'delete', group.name),
      onSubmit: () => aegis.DELETE('/v1/groups/{group}', { params: paramsOf(group.name) }).then(() => go?.('/groups')),
    });
  return [
    {
      label: 'Add member',
      permission,
      disabled: !!group.directory && `Managed by ${group.directory}`,
      run: () => openForm(AddMember, { group }),
    },
    { label: 'Edit', permission, run: () => editCurrent(aegis.GET('/v1/groups/{group}', { params: paramsOf(group.name) }), (current) => openForm(EditGroup, { group: current, go })) },
    { label: 'Delete', permission: 'iam.group.delete', danger: true, run: remove },
  ];
}

export function GroupPage() {
  const name = useParam('group'); const subjectName = useSubjectName();
  const go = useGo();
  const query = useQuery({
    queryKey: ['groups', name],
    queryFn: () => unwrap(aegis.GET('/v1/groups/{group}', { params: paramsOf(name) })),
  });
  const remove = (group: Group, member: string) =>
    openPrompt({
      title: 'Remove member',
      description: `The ${kindOf(member)} ${subjectName(member)} will lose the roles of ${titleOf(group)}.`,
      submitLabel: 'Remove member',
      danger: true,
      cli: cli('iam', 'group', 'remove', group.name, member),
      onSubmit: () => changeMembers(group, { remove: [member] }),
    });
  return (
    <DetailPage
      title={query.data ? titleOf(query.data) : name}
      parent={{ label: 'Groups', to: '/groups' }}
      query={query}
      badge={(group) => group.require_mfa && <Badge tone="info">second factor required</Badge>}
      actions={(group) => groupActions(group, go)}
    >
      {(group) => (
        <Table
          label="members"
          rows={group.members}
          rowKey={(member) => member}
          empty={{ icon: Users, title: 'No members' }}
          columns={[
            { header: 'Member', value: subjectName },
            { header: 'Kind', filter: true, value: kindOf },
          ]}
          rowActions={(member) => [
            { label: 'Remove', danger: true, permission: 'iam.group.update', run: () => remove(group, member) },
          ]}
        />
      )}
    </DetailPage>
  );
}

function CreateGroup({ onClose }: Closable) {
  const go = useGo();
  const [name, setName] = useState('');
  async function create() {
    await requireNew('a group', aegis.GET('/v1/groups/{group}', { params: paramsOf(name) }));
    const group = await unwrap(aegis.PUT('/v1/groups/{group}', { params: paramsOf(name), body: { members: [] } }));
    go(pagePath('groups', group.name));
  }
  return (
    <FormDialog
      title="Create group"
      submitLabel="Create group"
      onClose={onClose}
      cli={cli('iam', 'group', 'set', operands(name))}
      terraform={terraform('hearth_group', name, { name })} onSubmit={create}
    >
      <TextField
        label="Name"
        required
        hint="Applications see it in the groups claim."
        value={name}
        onChange={setName}
      />
    </FormDialog>
  );
}

function EditGroup({ group, go, onClose }: { group: Group; go?: (to: string) => void } & Closable) {
  const { values, bind } = useForm({ name: titleOf(group), require_mfa: group.require_mfa ?? false });
  const body = {
    display_name: values.name === titleOf(group) ? undefined : values.name,
    require_mfa: values.require_mfa,
  };
  return (
    <FormDialog
      title={`Edit ${titleOf(group)}`}
      submitLabel="Save"
      onClose={onClose}
      cli={cli(
        'iam',
        'group',
        'update',
        group.name,
        flag('rename', body.display_name),
        boolFlag('require-mfa', body.require_mfa),
      )}
      onSubmit={() => unwrap(aegis.PATCH('/v1/groups/{group}', { params: paramsOf(group.name), headers: ifMatch(group), body })).then(({ name }) => go?.(pagePath('groups', name)))}
    >
      <TextField label="Name" required {...bind('name')} />
      <Checkbox label="Require a second factor of its members" {...bind('require_mfa')} />
    </FormDialog>
  );
}

function AddMember({ group, onClose }: { group: Group } & Closable) {
  const [subject, setSubject] = useState(NO_SUBJECT);
  return (
    <FormDialog
      title={`Add member to ${titleOf(group)}`}
      submitLabel="Add member"
      onClose={onClose}
      cli={cli('iam', 'group', 'add', group.name, subject)}
      onSubmit={() => changeMembers(group, { add: [subject] })}
    >
      <SubjectField value={subject} onChange={setSubject} />
    </FormDialog>
  );
}
