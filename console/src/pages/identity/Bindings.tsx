import { useQuery } from '@tanstack/react-query';
import { Link2, Plus } from 'lucide-react';
import { aegis, type Aegis } from '../../api/client';
import { Advanced, Badge, Button, FormDialog, SelectField, Table, useForm } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { openForm, openPrompt, useSettings, type Closable } from '../shared';
import { CONDITIONS, describeCondition, orUnconditional } from './conditions';
import { bindingsQuery, rolesQuery, useRoleNames } from './queries';
import { Simulation } from './Simulation';
import { kindOf, nameOf, NO_SUBJECT, SubjectField, useSubjectName } from './SubjectField';

export const scopeName = (scope: string) => (scope === 'root' ? 'the whole cluster' : scope.replace('/', ' '));

export function Bindings({ scope }: { scope: string }) {
  const subjectName = useSubjectName();
  const query = useQuery(bindingsQuery(scope));
  const revoke = ({ id, subject, role }: Aegis['BindingView']) =>
    openPrompt({
      title: 'Revoke role',
      description: `The ${kindOf(subject)} ${subjectName(subject)} will lose the role ${role} on ${scopeName(scope)} at once.`,
      children: <Simulation change={{ change: 'delete_binding', id }} />,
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
        { header: 'Subject', value: (binding) => subjectName(binding.subject) },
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
  const { values, bind } = useForm({ subject: NO_SUBJECT, role: 'viewer' });
  const { subject, role } = values;
  const conditions = useSettings(CONDITIONS);
  const condition = orUnconditional(conditions.values);
  return (
    <FormDialog
      title="Grant role"
      description={`On ${scopeName(scope)}.`}
      submitLabel="Grant role"
      onClose={onClose}
      cli={cli('iam', 'binding', 'create', subject, role, flag('on', scope), conditions.flags)}
      terraform={terraform('hearth_role_binding', `${nameOf(subject)}_${role}`, { subject, role, scope, condition })}
      onSubmit={() => aegis.POST('/v1/bindings', { body: { subject, role, on: scope, condition } })}
    >
      <SubjectField {...bind('subject')} />
      <SelectField
        label="Role"
        options={useRoleNames()}
        hint={useQuery(rolesQuery).data?.find(({ name }) => name === role)?.description}
        {...bind('role')}
      />
      <Advanced title="Conditions">{conditions.fields}</Advanced>
      <Simulation change={{ change: 'create_binding', subject, role, on: scope, condition }} />
    </FormDialog>
  );
}
