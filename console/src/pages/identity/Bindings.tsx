import { useQuery } from '@tanstack/react-query';
import { Link2, Plus } from 'lucide-react';
import { aegis, listAll, type Aegis } from '../../api/client';
import { Advanced, Badge, Button, FormDialog, SelectField, Table, TextField, useForm } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { openForm, openPrompt, pairs, words, type Closable } from '../shared';
import { rolesQuery, useRoleNames } from './queries';
import { NO_SUBJECT, SubjectField, kindOf, nameOf } from './SubjectField';

const scopeName = (scope: string) => (scope === 'root' ? 'the whole cluster' : scope.replace('/', ' '));

function describeCondition(condition: Aegis['BindingView']['condition']): string {
  const { not_before_s, not_after_s, hours, networks, mfa_within_s, name_prefix, tags, not_tags } = condition ?? {};
  const date = (seconds: number) => new Date(seconds * 1000).toLocaleString();
  const clock = (minutes: number) => new Date(minutes * 60_000).toISOString().slice(11, 16);
  return [
    not_before_s && `from ${date(not_before_s)}`,
    not_after_s && `until ${date(not_after_s)}`,
    hours && `${clock(hours.from)}–${clock(hours.until)} UTC`,
    networks?.length && `from ${networks.join(' or ')}`,
    mfa_within_s != null && `second factor within ${mfa_within_s} s`,
    name_prefix && `names starting with ${name_prefix}`,
    ...pairs(Object.entries(tags ?? {})).map((tag) => `with ${tag}`),
    ...pairs(Object.entries(not_tags ?? {})).map((tag) => `without ${tag}`),
  ]
    .filter(Boolean)
    .join(', ');
}

export function Bindings({ scope }: { scope: string }) {
  const query = useQuery({
    queryKey: ['bindings', scope],
    queryFn: () => listAll((query) => aegis.GET('/v1/bindings', { params: { query: { ...query, on: scope } } })),
  });
  const revoke = ({ id, subject, role }: Aegis['BindingView']) =>
    openPrompt({
      title: 'Revoke role',
      description: `The ${kindOf(subject)} ${nameOf(subject)} will lose the role ${role} on ${scopeName(scope)} at once.`,
      submitLabel: 'Revoke role',
      danger: true,
      cli: cli('iam', 'binding', 'delete', id),
      onSubmit: () => aegis.DELETE('/v1/bindings/{binding}', { params: { path: { binding: id } } }),
    });
  return (
    <Table
      label="role bindings"
      query={query}
      rowKey={({ role, subject, condition }) => `${role} of ${subject} ${describeCondition(condition)}`.trim()}
      empty={{
        icon: Link2,
        title: 'No role bindings here',
        description: 'Grant a role to a user, a group or a service account.',
      }}
      toolbar={
        <Button
          variant="primary"
          icon={Plus}
          permission="iam.binding.create"
          scope={scope}
          onClick={() => openForm(GrantRole, { scope })}
        >
          Grant role
        </Button>
      }
      columns={[
        { header: 'Subject', value: (binding) => nameOf(binding.subject) },
        { header: 'Kind', secondary: true, value: (binding) => kindOf(binding.subject) },
        {
          header: 'Role',
          filter: true,
          value: (binding) => binding.role,
          cell: ({ role }) => <Badge tone={role === 'admin' ? 'warning' : 'neutral'}>{role}</Badge>,
        },
        { header: 'Conditions', value: (binding) => describeCondition(binding.condition) },
      ]}
      rowActions={(binding) => [
        { label: 'Revoke', danger: true, permission: 'iam.binding.delete', scope, run: () => revoke(binding) },
      ]}
    />
  );
}

function GrantRole({ scope, onClose }: { scope: string } & Closable) {
  const { values, bind } = useForm({ subject: NO_SUBJECT, role: 'viewer', until: '', networks: '' });
  const { subject, role } = values;
  const not_after_s = values.until ? new Date(values.until).getTime() / 1000 : undefined;
  const networks = words(values.networks);
  const condition = not_after_s || networks.length > 0 ? { not_after_s, networks } : undefined;
  return (
    <FormDialog
      title="Grant role"
      description={`On ${scopeName(scope)}.`}
      submitLabel="Grant role"
      onClose={onClose}
      cli={cli(
        'iam',
        'binding',
        'create',
        subject,
        role,
        flag('on', scope),
        flag('not-after', not_after_s),
        flag('network', networks),
      )}
      terraform={
        condition ? undefined : terraform('hearth_role_binding', `${nameOf(subject)}_${role}`, { subject, role, scope })
      }
      onSubmit={() => aegis.POST('/v1/bindings', { body: { subject, role, on: scope, condition } })}
    >
      <SubjectField {...bind('subject')} />
      <SelectField
        label="Role"
        options={useRoleNames()}
        hint={useQuery(rolesQuery).data?.find(({ name }) => name === role)?.description}
        {...bind('role')}
      />
      <Advanced title="Conditions">
        <TextField label="Expires" type="datetime-local" hint="In your time zone." {...bind('until')} />
        <TextField label="Only from these networks" placeholder="10.0.0.0/8, 192.0.2.0/24" {...bind('networks')} />
      </Advanced>
    </FormDialog>
  );
}
