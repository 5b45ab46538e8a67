import { useQuery } from '@tanstack/react-query';
import { KeyRound, Plus } from 'lucide-react';
import { aegis, listAll, unwrap, type Aegis } from '../../api/client';
import {
  Badge,
  Button,
  FieldRow,
  FormDialog,
  NameField,
  NumberField,
  Page,
  SelectField,
  Table,
  Time,
  useForm,
  useProject,
  useSearchParam,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { openConfirm, openForm, openSecret, operands, projectsQuery, type Closable } from '../shared';
import { useRoleNames } from './queries';
import { kindOf, nameOf } from './SubjectField';

const revoke = ({ id, name }: Aegis['ApiKeyView']) =>
  openConfirm({
    title: `Revoke API key ${name}`,
    submitLabel: 'Revoke key',
    loses: [`The key ${name}. Programs that use it will stop working at once.`],
    cli: cli('iam', 'key', 'revoke', operands(id)),
    onSubmit: () => aegis.DELETE('/v1/keys/{key}', { params: { path: { key: id } } }),
  });

export function ApiKeys() {
  const subject = useSearchParam('for')[0] || undefined;
  const query = useQuery({
    queryKey: ['api-keys', subject],
    queryFn: () => listAll((query) => aegis.GET('/v1/keys', { params: { query: { ...query, subject } } })),
  });
  return (
    <Page
      title="API keys"
      description={
        subject
          ? `Keys of the ${kindOf(subject)} ${nameOf(subject)}.`
          : 'Your credentials for scripts, Terraform and the API.'
      }
      actions={
        <Button variant="primary" icon={Plus} onClick={() => openForm(CreateKey, { subject })}>
          Create API key
        </Button>
      }
    >
      <Table
        label="API keys"
        query={query}
        rowKey={(key) => key.name}
        empty={{
          icon: KeyRound,
          title: 'No API keys',
          description: 'A key acts as its owner, or with just one role in one project.',
        }}
        columns={[
          { header: 'Name', value: (key) => key.name },
          {
            header: 'Permissions',
            secondary: true,
            value: ({ limit }) => (limit ? `${limit.role} on ${limit.on}` : 'All of its owner'),
          },
          {
            header: 'Created',
            secondary: true,
            value: (key) => key.created_ms,
            cell: (key) => <Time value={key.created_ms} />,
          },
          {
            header: 'Expires',
            value: (key) => key.expires_s,
            cell: ({ expires_s }) =>
              expires_s * 1000 < Date.now() ? <Badge tone="danger">expired</Badge> : <Time value={expires_s * 1000} />,
          },
        ]}
        rowActions={(key) => [{ label: 'Revoke', danger: true, run: () => revoke(key) }]}
      />
    </Page>
  );
}

function CreateKey({ subject, onClose }: { subject?: string } & Closable) {
  const { values, bind } = useForm({
    name: '',
    days: 90 as number | undefined,
    role: '',
    on: `project/${useProject()}`,
  });
  const { name, days, role, on } = values;
  const limit = role ? { role, on } : undefined;
  const projects = useQuery(projectsQuery).data?.map((project) => `project/${project.name}`) ?? [on];
  return (
    <FormDialog
      title="Create API key"
      submitLabel="Create key"
      onClose={onClose}
      cli={cli(
        'iam',
        'key',
        'create',
        name,
        flag('for', subject),
        flag('days', days),
        flag('role', role),
        flag('on', limit?.on),
      )}
      onSubmit={async () => {
        const { secret } = await unwrap(aegis.POST('/v1/keys', { body: { name, days, subject, limit } }));
        openSecret(`API key ${name}`, [['Key', secret]], 'Send it as a bearer token in the Authorization header.');
      }}
    >
      <NameField {...bind('name')} />
      <NumberField label="Lifetime" unit="days" required min={1} max={365} {...bind('days')} />
      <FieldRow>
        <SelectField
          label="Limit to role"
          placeholder="No limit"
          options={useRoleNames()}
          hint="A key never has more permissions than its owner."
          {...bind('role')}
        />
        {limit && (
          <SelectField
            label="Scope"
            options={[...projects, { value: 'root', label: 'Whole cluster' }]}
            {...bind('on')}
          />
        )}
      </FieldRow>
    </FormDialog>
  );
}
