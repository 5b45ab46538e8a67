import { useQuery } from '@tanstack/react-query';
import { Plus, User as UserIcon } from 'lucide-react';
import { Button, Link, Page, Table } from '../../kit';
import { Chips, StateBadge, openForm, pagePath } from '../shared';
import { usersQuery } from './queries';
import { userActions } from './userActions';
import { CreateUser, usernameOf, type User } from './userForms';

export const statusOf = (user: User) => (user.disabled ? 'disabled' : 'active');

export function Users() {
  return (
    <Page
      title="Users"
      description="People who can sign in to the cluster and its applications."
      actions={
        <><Button icon={Upload} permission="iam.user.create" onClick={() => openForm(ImportUsers, {})}>Import CSV</Button><Button variant="primary" icon={Plus} permission="iam.user.create" onClick={() => openForm(CreateUser, {})}>
          Create user
        </Button></>
      }
    >
      <Table
        label="users"
        query={useQuery(usersQuery)}
        rowKey={usernameOf}
        empty={{ icon: UserIcon, title: 'No users' }}
        columns={[
          {
            header: 'Username',
            value: usernameOf,
            cell: (user) => <Link to={pagePath('users', user.name)}>{usernameOf(user)}</Link>,
          },
          { header: 'Full name', secondary: true, value: (user) => user.display_name },
          { header: 'Email', secondary: true, value: (user) => user.email },
          {
            header: 'Groups',
            secondary: true,
            value: (user) => user.groups?.join(' '),
            cell: (user) => <Chips items={user.groups} />,
          },
          { header: 'Status', filter: true, value: statusOf, cell: (user) => <StateBadge state={statusOf(user)} /> },
        ]}
        rowActions={(user) => userActions(user)}
      />
    </Page>
  );
}
