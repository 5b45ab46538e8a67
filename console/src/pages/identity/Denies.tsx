import { useQuery } from '@tanstack/react-query';
import { Ban, Plus } from 'lucide-react';
import { aegis, type Aegis } from '../../api/client';
import { Advanced, Button, FormDialog, Table } from '../../kit';
import { cli, flag } from '../../lib/command';
import { Chips, openForm, openPrompt, useSettings, type Closable, type Settings } from '../shared';
import { scopeName } from './Bindings';
import { CONDITIONS, describeCondition, orUnconditional } from './conditions';
import { deniesQuery } from './queries';
import { Simulation } from './Simulation';
import { useSubjectName } from './SubjectField';

const POLICY: Settings<Omit<Aegis['NewDeny'], 'on'>> = {
  actions: { label: 'Permissions', kind: 'list', required: true, placeholder: 'vmc.vm.delete, dns.*', flag: false },
  subjects: { label: 'Subjects', kind: 'list', narrow: true, placeholder: 'Everyone', flag: 'subject' },
  except: { label: 'Except', kind: 'list', narrow: true, placeholder: 'user/ada, group/ops' },
};

function CreateDeny({ scope, onClose }: { scope: string } & Closable) {
  const [policy, conditions] = [useSettings(POLICY), useSettings(CONDITIONS)];
  const body = { ...policy.values, on: scope, unless: orUnconditional(conditions.values) };
  return (
    <FormDialog
      title="Create deny policy"
      description={`It overrides every role on ${scopeName(scope)}.`}
      submitLabel="Create policy"
      onClose={onClose}
      cli={cli('iam', 'deny', 'create', body.actions, flag('on', scope), policy.flags, conditions.flags)}
      onSubmit={() => aegis.POST('/v1/denies', { body })}
    >
      {policy.fields}
      <Advanced title="Still allow under these conditions">{conditions.fields}</Advanced>
      {body.actions && <Simulation change={{ change: 'create_deny', ...body }} />}
    </FormDialog>
  );
}

const deleteDeny = (id: string) =>
  openPrompt({
    title: 'Delete deny policy',
    description: 'What it denies is allowed again to those whose roles have it.',
    submitLabel: 'Delete policy',
    danger: true,
    children: <Simulation change={{ change: 'delete_deny', id }} />,
    cli: cli('iam', 'deny', 'delete', id),
    onSubmit: () => aegis.DELETE('/v1/denies/{deny}', { params: { path: { deny: id } } }),
  });

export function Denies({ scope }: { scope: string }) {
  const subjectName = useSubjectName();
  const query = useQuery(deniesQuery(scope));
  return (
    <Table
      label="deny policies"
      query={query}
      rowKey={(deny) => `${deny.actions.join()} ${deny.id}`}
      empty={{
        icon: Ban,
        title: 'No deny policies here',
        description: 'A deny policy overrides roles. It is managed by administrators of the parent scope.',
      }}
      toolbar={
        <Button
          variant="primary"
          icon={Plus}
          permission="iam.deny.create"
          scope={scope}
          onClick={() => openForm(CreateDeny, { scope })}
        >
          Create deny policy
        </Button>
      }
      columns={[
        { header: 'Denies', value: (deny) => deny.actions.join(' '), cell: (deny) => <Chips items={deny.actions} /> },
        { header: 'To', value: (deny) => deny.subjects.map(subjectName).join(', ') || 'Everyone' },
        { header: 'Except', secondary: true, value: (deny) => deny.except.map(subjectName).join(', ') },
        { header: 'Unless', secondary: true, value: (deny) => describeCondition(deny.unless) },
      ]}
      rowActions={({ id }) => [
        { label: 'Delete', danger: true, permission: 'iam.deny.delete', scope, run: () => deleteDeny(id) },
      ]}
    />
  );
}
