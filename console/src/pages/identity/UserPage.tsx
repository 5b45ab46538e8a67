import { useQuery } from '@tanstack/react-query';
import { KeyRound, MonitorSmartphone, Plus } from 'lucide-react';
import { useState } from 'react';
import { aegis, listAll, unwrap, type Aegis } from '../../api/client';
import { Button, Card, FormDialog, Properties, Section, Table, TextArea, Time, useGo, useParam } from '../../kit';
import { cli, flag } from '../../lib/command';
import { Chips, DetailPage, Mono, StateBadge, openForm, openPrompt, operands, type Closable } from '../shared';
import { userActions } from './userActions';
import { usernameOf } from './userForms';
import { statusOf } from './Users';

export function UserPage() {
  const name = useParam('user');
  const go = useGo();
  const query = useQuery({
    queryKey: ['users', name],
    queryFn: () => unwrap(aegis.GET('/v1/users/{user}', { params: { path: { user: name } } })),
  });
  return (
    <DetailPage
      title={query.data ? usernameOf(query.data) : name}
      parent={{ label: 'Users', to: '/users' }}
      query={query}
      badge={(user) => <StateBadge state={statusOf(user)} />}
      actions={(user) => userActions(user, () => go('/users'))}
    >
      {(user) => (
        <>
          <Card>
            <Properties
              items={[
                ['Full name', user.display_name],
                ['Email', user.email && user.email + (user.email_verified ? '' : ' (not verified)')],
                ['Groups', <Chips items={user.groups} />],
                ['Second factor', user.require_mfa ? 'Required' : 'As the groups and the cluster require'],
                !!user.directory && ['Directory', user.directory],
                ['Subject', <Mono>user/{user.name}</Mono>],
              ]}
            />
          </Card>
          <Sessions user={name} />
          <SshKeys user={name} /><FederatedIdentities subject={`user/${user.name}`} permission="iam.user.update" />
        </>
      )}
    </DetailPage>
  );
}

function Sessions({ user }: { user: string }) {
  const query = useQuery({
    queryKey: ['sessions', user],
    queryFn: () => listAll((query) => aegis.GET('/v1/users/{user}/sessions', { params: { path: { user }, query } })),
  });
  const end = (session: string) =>
    openPrompt({
      title: 'End session',
      description: 'Its browser or application must sign in again.',
      submitLabel: 'End session',
      danger: true,
      cli: cli('iam', 'session', 'end', flag('user', user), operands(session)),
      onSubmit: () => aegis.DELETE('/v1/users/{user}/sessions/{session}', { params: { path: { user, session } } }),
    });
  return (
    <Section title="Sessions">
      <Table
        label="sessions"
        query={query}
        searchable={false}
        rowKey={(session) => session.id}
        empty={{ icon: MonitorSmartphone, title: 'Not signed in anywhere' }}
        columns={[
          { header: 'Client', value: (session) => session.program ?? session.kind },
          { header: 'Address', secondary: true, value: (session) => session.address },
          {
            header: 'Started',
            value: (session) => session.began_ms,
            cell: (session) => <Time value={session.began_ms} />,
          },
          { header: 'Expires', secondary: true, cell: (session) => <Time value={session.end_ms} /> },
        ]}
        rowActions={({ id }) => [
          { label: 'End session', danger: true, permission: 'iam.user.update', run: () => end(id) },
        ]}
      />
    </Section>
  );
}

function SshKeys({ user }: { user: string }) {
  const query = useQuery({
    queryKey: ['ssh-keys', user],
    queryFn: () => listAll((query) => aegis.GET('/v1/users/{user}/ssh-keys', { params: { path: { user }, query } })),
  });
  const remove = ({ id, fingerprint }: Aegis['SshKey']) =>
    openPrompt({
      title: 'Delete SSH key',
      description: 'New VMs will not get it. It stays in VMs that have it.',
      submitLabel: 'Delete key',
      danger: true,
      cli: cli('iam', 'ssh-key', 'delete', fingerprint, flag('user', user)),
      onSubmit: () => aegis.DELETE('/v1/users/{user}/ssh-keys/{key}', { params: { path: { user, key: id } } }),
    });
  return (
    <Section
      title="SSH keys"
      actions={
        <Button icon={Plus} permission="iam.user.update" onClick={() => openForm(AddSshKey, { user })}>
          Add SSH key
        </Button>
      }
    >
      <Table
        label="SSH keys"
        query={query}
        searchable={false}
        rowKey={(key) => key.fingerprint}
        empty={{
          icon: KeyRound,
          title: 'No SSH keys',
          description: 'They are installed in the VMs that the user creates.',
        }}
        columns={[
          { header: 'Comment', value: (key) => key.comment },
          { header: 'Fingerprint', cell: (key) => <Mono>{key.fingerprint}</Mono> },
          { header: 'Added', secondary: true, cell: (key) => <Time value={key.created_ms} /> },
        ]}
        rowActions={(key) => [{ label: 'Delete', danger: true, permission: 'iam.user.update', run: () => remove(key) }]}
      />
    </Section>
  );
}

function AddSshKey({ user, onClose }: { user: string } & Closable) {
  const [key, setKey] = useState('');
  return (
    <FormDialog
      title="Add SSH key"
      submitLabel="Add key"
      onClose={onClose}
      cli={cli('iam', 'ssh-key', 'add', 'key.pub', flag('user', user))}
      onSubmit={() =>
        aegis.POST('/v1/users/{user}/ssh-keys', { params: { path: { user } }, body: { public_key: key.trim() } })
      }
    >
      <TextArea
        label="Public key"
        className="mono"
        required
        placeholder="ssh-ed25519 AAAA…"
        value={key}
        onChange={setKey}
      />
    </FormDialog>
  );
}
