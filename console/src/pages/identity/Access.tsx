import { useQueries, useQuery } from '@tanstack/react-query';
import { Page, SelectField, Tabs, useProject, useSearchParam } from '../../kit';
import { projectsQuery } from '../shared';
import { Bindings } from './Bindings';
import { foldersQuery, organisationsQuery } from './queries';
import { ServiceAccounts } from './ServiceAccounts';

const policyTabs = (scope: string) => [
{ id: 'bindings', label: 'Role bindings', content: <Bindings scope={scope} /> },
{ id: 'denies', label: 'Deny policies', content: <Denies scope={scope} /> },
{ id: 'check', label: 'Check access', content: <CheckAccess scope={scope} /> }];

export function ProjectAccess() {
  const project = useProject();
  return (
    <Page
      title="Access"
      description="Who may use this project. Roles on its folders, its organisation and the cluster apply too."
    >
      <Tabs
        tabs={[
          ...policyTabs(`project/${project}`),
          { id: 'service-accounts', label: 'Service accounts', content: <ServiceAccounts project={project} /> },
        ]}
      />
    </Page>
  );
}

export function ClusterAccess() {
  const [chosen, setScope] = useSearchParam('on');
  const scope = chosen || 'root';
  const organisations = useQuery(organisationsQuery).data ?? [];
  const folders = useQueries({ queries: organisations.map(({ name }) => foldersQuery(name)) }).flatMap(
    ({ data }) => data ?? [],
  );
  const projects = useQuery(projectsQuery).data ?? [];
  const scopes = [
    'root',
    ...organisations.map(({ name }) => `organisation/${name}`),
    ...folders.map(({ path }) => path),
    ...projects.map(({ name }) => `project/${name}`),
    scope,
  ];
  return (
    <Page
      title="Policies" description="A role or deny policy on a scope applies to everything below it."
      actions={
        <SelectField
          label="Scope"
          options={[...new Set(scopes)].map((value) => ({ value, label: value === 'root' ? 'Whole cluster' : value }))}
          value={scope}
          onChange={setScope}
        />
      }
    >
      <Tabs key={scope} tabs={policyTabs(scope)} keep={{ on: chosen }} />
    </Page>
  );
}
