import { useQuery } from '@tanstack/react-query';
import { ListChecks, Plus } from 'lucide-react';
import { aegis, listAll, type Aegis } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { Button, Table } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { Chips, editCurrent, lines, openConfirm, openSettings, splitPair } from '../shared';

type ClientScope = Aegis['ClientScope'];
type Claim = Aegis['ScopeClaim'];

const pathOf = ({ realm, name }: ClientScope) => (realm ? `${realm}/${name}` : name);
const paramsOf = (scope: string) => ({ path: { scope } });

/** A claim as the CLI's `--claim` takes it. */
function claimText(claim: Claim): string {
  const isPlain = Object.keys(claim).length === 2 && !claim.name.includes('=');
  return isPlain ? `${claim.name}=${claim.source}` : JSON.stringify(claim);
}

/** A line that is not valid JSON is sent as NAME=SOURCE, and the server says what is wrong with it. */
function parseClaim(line: string): Claim {
  try {
    if (line.startsWith('{')) return JSON.parse(line) as Claim;
  } catch {
    // The line may still be being typed.
  }
  const [name, source] = splitPair(line);
  return { name, source };
}

const editScope = (existing?: ClientScope) =>
  openSettings<Aegis['ClientScopeCreate']>({
    title: existing ? `Edit client scope ${pathOf(existing)}` : 'Create client scope',
    submitLabel: existing ? 'Save' : 'Create scope',
    isEdit: !!existing,
    settings: {
      name: !existing && { label: 'Name', required: true, placeholder: 'orders:read', narrow: true, flag: false },
      realm: !existing && { label: 'Realm', placeholder: 'All clients', narrow: true },
      description: { label: 'Description' },
      claims: {
        label: 'Claims',
        kind: 'lines',
        placeholder: 'dept=attribute:department',
        hint: 'One NAME=SOURCE per line, or a JSON object that also names its tokens, type or prefix.',
        show: (all) => all?.map(claimText).join('\n') ?? '',
        parse: (text) => lines(text).map(parseClaim),
        flag: (all) => flag('claim', all.map(claimText)),
        clear: flag('clear', 'claims'),
      },
      audiences: {
        label: 'Audiences',
        kind: 'list',
        hint: 'The APIs that access tokens with this scope are for.',
        flag: 'audience',
        clear: flag('clear', 'audiences'),
      },
      required_roles: {
        label: 'Required roles',
        kind: 'lines',
        hint: 'One group per line. If there are any, the scope applies only to their members.',
        flag: 'required-role',
        clear: flag('clear', 'required-roles'),
      },
      assignment: { label: 'For new clients', options: ['none', 'default', 'optional'], required: 'once-set' },
      include_in_token_scope: { label: 'Named in the claim scope', kind: 'toggle', required: 'once-set' },
    },
    initial: existing,
    cli: ({ values, flags, changeFlags }) =>
      existing
        ? cli('iam', 'client-scope', 'update', pathOf(existing), changeFlags)
        : cli('iam', 'client-scope', 'create', values.name, flags),
    terraform: ({ values }) => (existing ? undefined : terraform('hearth_client_scope', values.name ?? '', values)),
    onSubmit: ({ values, changes }) =>
      existing
        ? aegis.PATCH('/v1/client-scopes/{scope}', {
            params: paramsOf(pathOf(existing)),
            headers: ifMatch(existing),
            body: changes,
          })
        : aegis.POST('/v1/client-scopes', { body: values }),
  });

const deleteScope = (path: string) =>
  openConfirm({
    title: `Delete client scope ${path}`,
    submitLabel: 'Delete scope',
    loses: ['Its claims, audiences and required roles'],
    cli: cli('iam', 'client-scope', 'delete', path),
    onSubmit: () => aegis.DELETE('/v1/client-scopes/{scope}', { params: paramsOf(path) }),
  });

export function ClientScopes() {
  const query = useQuery({
    queryKey: ['client-scopes'],
    queryFn: () => listAll((query) => aegis.GET('/v1/client-scopes', { params: { query } })),
  });
  const permission = 'iam.provider.set';
  return (
    <Table
      label="client scopes"
      query={query}
      rowKey={(scope) => `${scope.realm ?? ''}/${scope.name}`}
      empty={{
        icon: ListChecks,
        title: 'No client scopes',
        description: 'A client scope adds claims and audiences to the tokens of the clients that request it.',
      }}
      toolbar={
        <Button icon={Plus} permission={permission} onClick={() => editScope()}>
          Create scope
        </Button>
      }
      columns={[
        { header: 'Name', value: (scope) => scope.name },
        { header: 'Realm', value: (scope) => scope.realm ?? '' },
        {
          header: 'Claims',
          secondary: true,
          cell: (scope) => <Chips items={[...new Set(scope.claims.map(({ name }) => name))]} />,
        },
        { header: 'Audiences', secondary: true, cell: (scope) => <Chips items={scope.audiences} /> },
        { header: 'Required roles', cell: (scope) => <Chips items={scope.required_roles} /> },
        { header: 'For new clients', secondary: true, value: (scope) => scope.assignment },
      ]}
      rowActions={(scope) => [
        {
          label: 'Edit',
          permission,
          run: () =>
            editCurrent(aegis.GET('/v1/client-scopes/{scope}', { params: paramsOf(pathOf(scope)) }), editScope),
        },
        { label: 'Delete', permission, danger: true, run: () => deleteScope(pathOf(scope)) },
      ]}
    />
  );
}
