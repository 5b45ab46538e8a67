import assert from 'node:assert/strict';
import { forms } from '../forms.mjs';
import { MARKUP } from '../harness.mjs';

const SSH_KEY = 'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl';
const PASSWORD = 'a long enough password';

export async function run(t) {
  if (!t.full) return;
  await t.signInAgain();
  for (const flows of [people, access, credentials, cleanUp]) await flows(t, forms(t));
}

async function people(t, ui) {
  await t.step('create and change users', async () => {
    await t.open('/users');
    await ui.create('Create user', { Username: 'Ada.L@example.test', 'Full name': MARKUP });
    assert.match(await ui.secret('Link'), /\/account\/password\?token=/);
    await ui.create('Create user', {
      Username: 'bob',
      'Set a password': true,
      Password: PASSWORD,
      'Repeat password': PASSWORD,
    });
    await ui.row(MARKUP).waitFor();
    await ui.act('Disable', 'Ada.L@example.test', 'Disable user');
    await ui.row('disabled').waitFor();
    await ui.look();
    await ui.act('Enable', 'Ada.L@example.test', 'Enable user');
    const realm = JSON.parse(await ui.download(() => ui.create('Export')));
    assert(realm.users.some(({ username, credentials }) => username === 'bob' && !credentials?.length));
    await t.page.keyboard.press('Escape');
    await ui.follow('bob');
    await ui.create('Edit', { 'Full name': 'Bob', Email: 'bob@example.test' }, 'Save');
    await ui.create('Add SSH key', { 'Public key': `${SSH_KEY} ${MARKUP}` }, 'Add key');
    await ui.row(MARKUP).waitFor();
    const other = await t.newPage();
    await other.goto('/console/');
    await t.signIn({ username: 'bob', password: PASSWORD }, other);
    await ui.look();
    await ui.act('End session', (await t.json('iam', 'session', 'list', '--user', 'bob'))[0].id, 'End session');
    await other.context().close();
    await ui.act('Delete', 'SHA256:', 'Delete key');
    await ui.shows('No SSH keys');
    await ui.create('Reset password', {}, 'Create link');
    await ui.secret('Link');
    await ui.act('Reset second factor', undefined, 'Reset second factor');
  });

  await t.step('create and change a group', async () => {
    await t.open('/groups');
    await ui.create('Create group', { Name: 'Platform Team' });
    await ui.create('Add member', { Name: 'bob' });
    await ui.row('bob').waitFor();
    await ui.look(`/groups/${(await t.json('iam', 'group', 'show', 'Platform Team')).name}`, '/groups');
    await ui.press('Create group');
    assert.match(await ui.attempt('Create group', { Name: 'Platform Team' }), /already exists/);
    await ui.press('Cancel');
    await ui.act('Edit', 'Platform Team', 'Save', { Name: 'ops' });
    assert.deepEqual((await t.json('iam', 'group', 'show', 'ops')).members, ['user/bob']);
  });
}

async function access(t, ui) {
  await t.step('create a project and a role, and grant it', async () => {
    await t.hearth('iam', 'folder', 'create', 'teams');
    await t.open('/projects');
    await ui.create('Create project', { Name: 'shop' });
    await ui.act('Move', 'shop', 'Move project', { Folder: 'teams' });
    await ui.row('teams').waitFor();
    await ui.look();
    await t.open('/roles');
    await ui.create('Create role', { Name: 'starter', 'Find permissions': 'vmc.vm.st', start: true });
    await ui.act('Edit', 'starter', 'Save', { 'Find permissions': 'vmc.vm.st', stop: true });
    await ui.look();
    await t.open('/projects/shop/access');
    await ui.create('Grant role', { Kind: 'group', Name: 'ops', Role: 'starter' });
    await ui.create('Grant role', {
      Name: 'bob',
      Expires: '2099-01-01T00:00',
      'Only from these networks': '192.0.2.0/24',
    });
    await ui.row(/until.*192\.0\.2\.0/).waitFor();
    assert.match(await t.hearth('iam', 'what-can', '--subject', 'user/bob', '--on', 'project/shop'), /vmc\.vm\.stop/);
    await ui.look('/bindings', '/bindings?on=project/shop', '/projects/shop/access');
    await ui.act('Revoke', 'starter of group/ops', 'Revoke role');
    assert.doesNotMatch(
      await t.hearth('iam', 'what-can', '--subject', 'user/bob', '--on', 'project/shop'),
      /vmc\.vm\.stop/,
    );
  });

  await t.step('find a change in the audit log', async () => {
    await t.open('/audit');
    await ui.look();
    await ui.fill({ Action: 'iam.role.*' }, t.page);
    await t.page.keyboard.press('Enter');
    await ui.row('role binding').first().waitFor({ state: 'hidden' });
    await ui.press('Update custom role');
    await ui.dialog.getByText(/^The role admin of .* on the whole cluster$/).waitFor();
    await ui.dialog
      .getByText(/vmc\.vm\.stop/)
      .first()
      .waitFor();
    await t.screenshot('dialog audit record');
    await ui.press('Done');
  });
}

async function credentials(t, ui) {
  await t.signInAgain();

  await t.step('create a service account with a secret and an API key', async () => {
    await t.open('/projects/shop/access?tab=service-accounts');
    await ui.create('Create service account', { Name: 'ci' });
    await ui.act('Create client secret', 'ci', 'Create secret');
    assert(await ui.secret('Client secret'));
    await ui.look();
    await ui.choose('API keys', 'ci');
    await ui.create(
      'Create API key',
      { Name: 'deploy', 'Limit to role': 'viewer', Scope: 'project/shop' },
      'Create key',
    );
    const headers = { Authorization: `Bearer ${await ui.secret('Key')}` };
    const whoami = await t.page.evaluate(async (init) => (await fetch('/v1/whoami', init)).json(), {
      headers,
      credentials: 'omit',
    });
    assert.equal(whoami.subject, 'service-account/shop/ci');
    await ui.look();
    await ui.act('Revoke', 'deploy', 'Revoke key');
    await ui.shows('No API keys');
    await t.open('/projects/shop/access?tab=service-accounts');
    await ui.act('Delete', 'ci', 'Delete service account', { confirm: 'ci' });
  });

  await t.step('create, change and delete an OAuth client', async () => {
    await t.open('/clients');
    await ui.create('Create client', {
      'Client ID': 'wiki',
      'Redirect URIs': 'https://wiki.example.test/callback',
      ops: true,
    });
    const first = await ui.secret('Client secret');
    await ui.look();
    await ui.act('Edit', 'wiki', 'Save', { ops: false, 'Require PKCE': true });
    const [{ settings }] = await t.json('iam', 'client', 'show', 'wiki');
    assert.deepEqual([settings.require_pkce, settings.allowed_groups], [true, []]);
    await ui.act('Rotate secret', 'wiki', 'Rotate secret');
    assert.notEqual(await ui.secret('Client secret'), first);
    await ui.act('Revoke previous secret', 'wiki', 'Revoke secret');
    await ui.act('Delete', 'wiki', 'Delete client', { confirm: 'wiki' });
    await assert.rejects(t.hearth('iam', 'client', 'show', 'wiki'));
  });

  await t.step('create, change and delete a client scope', async () => {
    await t.open('/clients?tab=scopes');
    await ui.create('Create scope', { Name: 'orders:read', Claims: 'tenant=text:blue', 'Required roles': 'ops' });
    await ui.act('Edit', 'orders:read', 'Save', { Audiences: 'orders' });
    await ui.look();
    const scope = await t.json('iam', 'client-scope', 'show', 'orders:read');
    assert.deepEqual([scope.audiences, scope.required_roles], [['orders'], ['ops']]);
    await ui.act('Delete', 'orders:read', 'Delete scope');
    await ui.shows('No client scopes');
  });
}

async function cleanUp(t, ui) {
  await t.step('only an empty project is deleted, and it can be restored', async () => {
    await t.open('/projects');
    await ui.choose('Delete', 'default');
    await ui.dialog.getByRole('link', { name: /^\d+ VMs?$/ }).waitFor();
    assert(await ui.dialog.getByRole('button', { name: 'Delete project' }).isDisabled());
    await ui.press('Cancel');
    await ui.act('Delete', 'shop', 'Delete project', { confirm: 'shop' });
    await ui.row('shop').waitFor({ state: 'hidden' });
    await ui.create('Restore deleted', { Name: 'shop' }, 'Restore project');
    await ui.act('Delete', 'shop', 'Delete project', { confirm: 'shop' });
  });

  await t.step('delete a role, a group and users', async () => {
    await t.open('/roles');
    await ui.act('Delete', 'starter', 'Delete role');
    await t.open('/groups/ops');
    await ui.act('Remove', 'user/bob', 'Remove member');
    await ui.act('Delete', undefined, 'Delete group', { confirm: 'ops' });
    await t.open('/users');
    for (const name of ['bob', 'Ada.L@example.test']) await ui.act('Delete', name, 'Delete user', { confirm: name });
    assert.doesNotMatch(await t.hearth('iam', 'user', 'list'), /bob|ada/i);
  });
}
