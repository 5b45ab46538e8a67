import { useQuery } from '@tanstack/react-query';
import { FieldRow, SelectField, useProject } from '../../kit';
import { SuggestField } from '../shared';
import { groupsQuery, serviceAccountsQuery, usersQuery } from './queries';

const KINDS = [
  { value: 'user', label: 'User' },
  { value: 'group', label: 'Group' },
  { value: 'service-account', label: 'Service account' },
];

export const NO_SUBJECT = 'user/';

/** A subject's path, such as `user/ada`. Names can be typed by those who may not list them. */
export function SubjectField({ value, onChange }: { value: string; onChange: (subject: string) => void }) {
  const project = useProject();
  const [kind = 'user', ...rest] = value.split('/');
  const users = useQuery({ ...usersQuery, enabled: kind === 'user' }).data?.map(({ name }) => name);
  const groups = useQuery({ ...groupsQuery, enabled: kind === 'group' }).data?.map(({ name }) => name);
  const accounts = useQuery({ ...serviceAccountsQuery(project), enabled: kind === 'service-account' }).data?.map(
    ({ name }) => `${project}/${name}`,
  );
  return (
    <FieldRow>
      <SelectField label="Kind" options={KINDS} value={kind} onChange={(next) => onChange(`${next}/`)} />
      <SuggestField
        label="Name"
        required
        placeholder={kind === 'service-account' ? 'PROJECT/NAME' : undefined}
        suggestions={{ user: users, group: groups, 'service-account': accounts }[kind] ?? []}
        value={rest.join('/')}
        onChange={(name) => onChange(`${kind}/${name}`)}
      />
    </FieldRow>
  );
}

export const kindOf = (subject: string) => subject.split('/')[0]?.replace('-', ' ');

export const nameOf = (subject: string) => subject.slice(subject.indexOf('/') + 1);
