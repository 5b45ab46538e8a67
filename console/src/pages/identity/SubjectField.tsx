import { useQuery } from '@tanstack/react-query';
import { aegis, unwrap } from '../../api/client';
import { profileQuery } from '../../api/queries';
import { FieldRow, SelectField, useCan, useProject } from '../../kit';
import { SuggestField } from '../shared';
import { groupsQuery, serviceAccountsQuery, usersQuery } from './queries';
import { usernameOf } from './userForms';

const KINDS = [
  { value: 'user', label: 'User' },
  { value: 'group', label: 'Group' },
  { value: 'service-account', label: 'Service account' },
];

/** Of a larger directory, further users are shown by their derived names. */
const MAX_NAMED_USERS = 1000;
const MAX_SUGGESTIONS = 100;

export const NO_SUBJECT = 'user/';

/** A subject's path, such as `user/ada`. Names can be typed by those who may not list them. */
export function SubjectField({
  value,
  optional,
  onChange,
}: {
  value: string;
  /** Allows an empty name, and says what that means. */
  optional?: string;
  onChange: (subject: string) => void;
}) {
  const project = useProject();
  const [kind = 'user', ...rest] = value.split('/');
  const users = useQuery({ ...usersQuery, enabled: kind === 'user' }).data?.map(usernameOf);
  const groups = useQuery({ ...groupsQuery, enabled: kind === 'group' }).data?.map(
    ({ name, display_name }) => display_name ?? name,
  );
  const accounts = useQuery({ ...serviceAccountsQuery(project), enabled: kind === 'service-account' }).data?.map(
    ({ name }) => `${project}/${name}`,
  );
  return (
    <FieldRow>
      <SelectField label="Kind" options={KINDS} value={kind} onChange={(next) => onChange(`${next}/`)} />
      <SuggestField
        label="Name"
        required={!optional}
        hint={optional}
        placeholder={kind === 'service-account' ? 'PROJECT/NAME' : undefined}
        suggestions={
          { user: users, group: groups, 'service-account': accounts }[kind]
            ?.filter((name) => name.toLowerCase().includes(rest.join('/').toLowerCase()))
            .slice(0, MAX_SUGGESTIONS) ?? []
        }
        value={rest.join('/')}
        onChange={(name) => onChange(`${kind}/${name}`)}
      />
    </FieldRow>
  );
}

export const kindOf = (subject: string) => subject.split('/')[0]?.replace('-', ' ');

export const nameOf = (subject: string) => subject.slice(subject.indexOf('/') + 1);

/** Returns a function that gives the name by which people know a subject. Its path has a derived one, or an ID. */
export function useSubjectName(): (subject: string) => string {
  const can = useCan('root');
  const once = { refetchInterval: false, retryOnMount: false } as const;
  const own = useQuery(profileQuery).data;
  const users =
    useQuery({
      queryKey: ['user-names'],
      queryFn: async () =>
        (await unwrap(aegis.GET('/v1/users', { params: { query: { limit: MAX_NAMED_USERS } } }))).items,
      ...once,
      enabled: can('iam.user.list'),
    }).data ?? (own ? [own] : []);
  const groups = useQuery({ ...groupsQuery, ...once, enabled: can('iam.group.list') }).data ?? [];
  const known = new Map<string, string>([
    ...users.flatMap((user) =>
      [user.name, `user/${user.name}`, `user/${user.id}`].map((key) => [key, usernameOf(user)] as const),
    ),
    ...groups.map(({ name, display_name }) => [`group/${name}`, display_name ?? name] as const),
  ]);
  return (subject) => known.get(subject) ?? nameOf(subject);
}
