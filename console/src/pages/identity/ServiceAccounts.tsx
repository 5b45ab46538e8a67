import { useQuery } from '@tanstack/react-query';
import { Bot, Plus } from 'lucide-react';
import { useState } from 'react';
import { aegis, unwrap, type Aegis } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { Button, Copyable, FormDialog, LABELS_COLUMN, NameField, Table, useGo, type Actions } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import {
  editCurrent,
  inPath,
  labelActions,
  openConfirm,
  openDetails,
  openForm,
  openPrompt,
  openSecret,
  StateBadge,
  type Closable,
} from '../shared';
import { editBoundary, editPublicKeys, FederatedIdentities } from './principals';
import { serviceAccountsQuery } from './queries';

export function ServiceAccounts({ project }: { project: string }) {
  const go = useGo();
  return (
    <Table
      label="service accounts"
      query={useQuery(serviceAccountsQuery(project))}
      rowKey={(account) => account.name}
      empty={{
        icon: Bot,
        title: 'No service accounts',
        description: 'A service account is the identity of a program, such as a CI job.',
      }}
      toolbar={
        <Button
          variant="primary"
          icon={Plus}
          permission="iam.serviceaccount.create"
          onClick={() => openForm(CreateAccount, { project })}
        >
          Create service account
        </Button>
      }
      columns={[
        { header: 'Name', value: (account) => account.name },
        { header: 'Status', cell: (account) => <StateBadge state={account.disabled ? 'disabled' : 'active'} /> },
        { header: 'Client ID', secondary: true, cell: (account) => <Copyable text={account.id} /> },
        LABELS_COLUMN,
      ]}
      rowActions={(account) => [
        labelActions.serviceAccount(project, account),
        { label: 'API keys', run: () => go(`/api-keys?for=service-account/${project}/${account.name}`) },
        ...accountActions(account),
      ]}
    />
  );
}

function accountActions({ project, name }: Aegis['ServiceAccountView']): Actions {
  const params = { path: { project, account: name } };
  const [subject, permission] = [`service-account/${project}/${name}`, 'iam.serviceaccount.update'];
  const editKeys = () =>
    editCurrent(aegis.GET('/v1/projects/{project}/service-accounts/{account}/public-keys', { params }), (keys) =>
      editPublicKeys(keys, ['iam', 'serviceaccount', 'keys', flag('project', project), name], (body) =>
        aegis.PUT('/v1/projects/{project}/service-accounts/{account}/public-keys', {
          params,
          headers: ifMatch(keys),
          body,
        }),
      ),
    );
  const createSecret = () =>
    openPrompt({
      title: `New client secret for ${name}`,
      description: 'For the OAuth client-credentials grant.',
      submitLabel: 'Create secret',
      cli: cli('iam', 'serviceaccount', 'secret', name, flag('project', project)),
      async onSubmit() {
        const secret = await unwrap(
          aegis.POST('/v1/projects/{project}/service-accounts/{account}/secrets', { params }),
        );
        openSecret(`Client secret of ${name}`, [
          ['Client ID', secret.client_id],
          ['Client secret', secret.client_secret],
        ]);
      },
    });
  const remove = () =>
    openConfirm({
      title: `Delete service account ${name}`,
      submitLabel: 'Delete service account',
      loses: ['Its secrets and API keys. Programs that use them will stop working.', 'Its roles'],
      typeToConfirm: name,
      cli: cli('iam', 'serviceaccount', 'delete', name, flag('project', project)),
      onSubmit: () => aegis.DELETE('/v1/projects/{project}/service-accounts/{account}', { params }),
    });
  return [
    { label: 'Create client secret', permission, run: createSecret },
    { label: 'Public keys', permission, run: editKeys },
    {
      label: 'Federated identities',
      permission,
      run: () => openDetails(name, <FederatedIdentities subject={subject} permission={permission} />),
    },
    { label: 'Permission boundary', permission: 'iam.boundary.set', run: () => editBoundary(subject) },
    { label: 'Delete', permission: 'iam.serviceaccount.delete', danger: true, separated: true, run: remove },
  ];
}

function CreateAccount({ project, onClose }: { project: string } & Closable) {
  const [name, setName] = useState('');
  return (
    <FormDialog
      title="Create service account"
      description="It can do nothing until you grant it a role."
      submitLabel="Create service account"
      onClose={onClose}
      cli={cli('iam', 'serviceaccount', 'create', name, flag('project', project))}
      terraform={terraform('hearth_service_account', name, { project, name })}
      onSubmit={() =>
        aegis.POST('/v1/projects/{project}/service-accounts', { params: inPath(project), body: { name } })
      }
    >
      <NameField value={name} onChange={setName} />
    </FormDialog>
  );
}
