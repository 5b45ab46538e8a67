import { generateKeyPairSync } from 'node:crypto';
import { readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:https';
import { join } from 'node:path';
import { fileOf } from '../forms.mjs';
import { idsOf } from './scripts.mjs';
import { MAKE_CERTIFICATE, serve } from './servers.mjs';

const SSH_KEY = 'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl ada';
const { publicKey } = generateKeyPairSync('ec', { namedCurve: 'P-256' });
const PEM = publicKey.export({ type: 'spki', format: 'pem' });
const ISSUER = 'https://127.0.0.1:9444';
const LDAP = 'ldap://127.0.0.1:3890';

/** Starts OpenLDAP, and the discovery endpoints of an OpenID provider. */
export async function prepare(t, shell) {
  const file = (name) => join(t.scratch, name);
  const schemas = ['core', 'cosine', 'inetorgperson', 'nis'].map((name) => `include /etc/ldap/schema/${name}.schema\n`);
  writeFileSync(
    file('slapd.conf'),
    `${schemas.join('')}database ldif\nsuffix o=test\ndirectory ${file('ldap')}\nrootdn cn=admin,o=test\nrootpw secret\n`,
  );
  await shell(`${MAKE_CERTIFICATE}
    mkdir -p ldap
    printf 'dn: o=test\\nobjectClass: organization\\no: test\\n' | slapadd -f slapd.conf
    printf 'dn: uid=lee,o=test\\nobjectClass: inetOrgPerson\\nuid: lee\\ncn: lee\\nsn: lee\\n' | slapadd -f slapd.conf
    hearth iam group set staff
    hearth iam folder create teams`);
  const document = {
    issuer: ISSUER,
    jwks_uri: `${ISSUER}/keys`,
    authorization_endpoint: `${ISSUER}/authorize`,
    token_endpoint: `${ISSUER}/token`,
    keys: [{ ...publicKey.export({ format: 'jwk' }), kid: 'one' }],
  };
  const provider = createServer(
    { key: readFileSync(file('server.key')), cert: readFileSync(file('server.crt')) },
    (_, response) => response.end(JSON.stringify(document)),
  );
  provider.listen(new URL(ISSUER).port, '127.0.0.1').unref();
  return serve(t, new URL(LDAP).port, 'slapd', '-d', '0', '-h', LDAP, '-f', 'slapd.conf');
}

const user = {
  page: '/users/ada',
  read: '/v1/users/ada',
  before: 'hearth iam user create ada --no-password --email old@example.test',
  after: 'hearth iam user delete ada',
};
const group = {
  page: '/groups',
  read: '/v1/groups/ops',
  before: 'hearth iam group set ops',
  after: 'hearth iam group delete ops',
};
const project = {
  page: '/projects',
  read: '/v1/projects/shop',
  before: 'hearth project create shop',
  after: `hearth project delete shop; hearth project purge ${idsOf('project list --deleted')}`,
};
const deleted = { ...project, before: `${project.before}; hearth project delete shop` };
const account = {
  page: '/projects/default/access?tab=service-accounts',
  before: 'hearth iam serviceaccount create ci',
  after: 'hearth iam serviceaccount delete ci',
};
const client = {
  page: '/clients',
  read: '/v1/clients/wiki',
  before:
    'hearth iam client create wiki --redirect-uri https://wiki.test/back --allowed-group staff --default-scope email',
  after: 'hearth iam client delete wiki',
};
const clientScope = {
  form: 'identity/editScope',
  page: '/clients?tab=scopes',
  read: '/v1/client-scopes/orders:read',
  after: 'hearth iam client-scope delete orders:read',
};
const role = {
  form: 'identity/RoleForm',
  page: '/roles',
  read: '/v1/roles/starter',
  after: 'hearth iam role delete starter',
};
const folder = {
  page: '/projects?tab=hierarchy',
  read: '/v1/organisations/default/folders/one',
  after: 'hearth iam folder delete one',
};
const provider = {
  page: '/authentication?tab=providers',
  read: '/v1/providers/corp',
  before: `hearth iam provider set corp ${ISSUER} --ca ../ca.crt --extra-scope groups`,
  after: 'hearth iam provider delete corp',
};
const directory = {
  form: 'sign-in/editDirectory',
  page: '/authentication?tab=ldap',
  read: '/v1/directories/corp',
  after: 'hearth iam directory delete corp',
  input: 'secret',
  varies: ['last_sync'],
};
const signIn = { page: '/authentication', read: '/v1/sign-in-settings' };
const CONDITIONS = {
  Expires: '2099-01-01T00:00',
  'Only from these networks': '192.0.2.0/24',
  'Hours (UTC)': '08:00-18:30',
  'Second factor within (s)': '600',
  'Resource names starting with': 'dev-',
  'With labels': 'env=test',
};

export const cases = [
  {
    ...user,
    form: 'identity/CreateUser',
    page: '/users',
    before: '',
    open: ['Create user'],
    fields: { Username: 'ada', 'Full name': 'Ada L', Email: 'ada@example.test', 'Require a second factor': true },
  },
  {
    ...user,
    form: 'identity/ImportUsers',
    page: '/users',
    before: '',
    open: ['Import'],
    fields: { File: fileOf('staff.csv', 'username,name,groups\nada,Ada L,staff\n') },
  },
  { ...user, form: 'identity/EditUser', open: ['Edit'], fields: { 'Full name': 'Ada', Email: '' } },
  {
    ...user,
    form: 'identity/editAttributes',
    before: `${user.before}; hearth iam user attributes ada old=1`,
    open: [['Attributes']],
    fields: { Attributes: 'team=a=b\nteam=c d' },
    read: '/v1/users/ada/attributes',
  },
  {
    ...user,
    form: 'identity/ImportUsers',
    page: '/users',
    before: '',
    open: ['Import'],
    fields: {
      File: fileOf(
        'realm.json',
        JSON.stringify({ realm: 'acme', users: [{ username: 'ada', enabled: true, firstName: 'Ada' }] }),
      ),
      None: true,
      Realm: 'acme',
    },
    // A realm's user that was deleted here, as it is after the first import, returns disabled.
    varies: ['disabled'],
  },
  {
    ...user,
    form: 'identity/AddSshKey',
    open: ['Add SSH key'],
    fields: { 'Public key': SSH_KEY },
    files: { 'key.pub': SSH_KEY },
    read: '/v1/users/ada/ssh-keys',
  },
  {
    ...user,
    form: 'identity/BoundaryForm',
    open: [['Permission boundary']],
    fields: { Role: 'viewer', Scope: 'project/default' },
    read: '/v1/boundaries?subject=user/ada',
  },
  {
    ...user,
    form: 'identity/linkIdentity',
    before: `${user.before}; ${provider.before}`,
    after: `${user.after}; ${provider.after}`,
    open: ['Link identity'],
    fields: { Provider: 'corp', 'Subject at the provider': '-a b' },
    read: '/v1/links?subject=user/ada',
  },
  {
    ...user,
    form: 'identity/GrantRole',
    page: '/projects/default/access',
    open: ['Grant role'],
    fields: { Name: 'ada', Role: 'operator', ...CONDITIONS },
    read: '/v1/bindings?on=project/default',
  },
  {
    form: 'identity/CreateDeny',
    page: '/projects/default/access?tab=denies',
    open: ['Create deny policy'],
    fields: { Permissions: 'vmc.vm.delete, dns.*', Subjects: 'group/staff', ...CONDITIONS },
    read: '/v1/denies?on=project/default',
    after: `hearth iam deny delete ${idsOf('iam deny list')}`,
  },
  { ...group, form: 'identity/CreateGroup', before: '', open: ['Create group'], fields: { Name: 'ops' } },
  {
    ...group,
    form: 'identity/EditGroup',
    open: [['Edit', 'ops']],
    fields: { 'Require a second factor of its members': true },
  },
  { ...group, form: 'identity/AddMember', open: [['Add member', 'ops']], fields: { Kind: 'group', Name: 'staff' } },
  {
    ...project,
    form: 'identity/ProjectForm',
    before: '',
    open: ['Create project'],
    fields: { Name: 'shop', Folder: 'teams' },
  },
  { ...project, form: 'identity/ProjectForm', open: [['Move', 'shop']], imports: true, fields: { Folder: 'teams' } },
  {
    ...project,
    form: 'identity/DeleteProject',
    open: [['Delete', 'shop']],
    fields: { confirm: 'shop' },
    after: `hearth project purge ${idsOf('project list --deleted')}`,
  },
  { ...deleted, form: 'identity/RestoreProject', open: ['Restore deleted'], fields: { Name: 'shop' } },
  {
    ...deleted,
    form: 'identity/undeleteProject',
    page: '/projects?tab=deleted',
    open: [['Restore', 'shop']],
    hasId: true,
    fields: { 'Discard its role bindings': true },
  },
  {
    ...project,
    form: 'quota/EditQuota',
    page: '/projects/shop/quota',
    open: ['Edit quota'],
    fields: { Memory: '8', VMs: '0', 'Floating IPs': '1' },
    read: '/v1/projects/shop/quotas',
  },
  {
    ...project,
    form: 'quota/editLimits',
    page: '/projects/shop/quota',
    before: `${project.before}; hearth quota set --networks 3 --project shop`,
    open: ['Edit other limits'],
    fields: { Images: '7', Networks: '' },
    read: '/v1/projects/shop/quotas',
  },
  {
    form: 'quota/editLimits',
    page: '/projects?tab=quota',
    before: 'hearth quota default set --vms 50 --images 50',
    open: ['Edit default quota'],
    fields: { VMs: '', Images: '70' },
    read: '/v1/default-quotas',
  },
  {
    ...folder,
    form: 'identity/createOrganisation',
    open: ['Create organisation'],
    fields: { Name: 'acme' },
    read: '/v1/organisations',
    after: 'hearth iam organisation delete acme',
  },
  {
    ...folder,
    form: 'identity/createFolder',
    open: [['Create folder', 'folder/default/teams']],
    fields: { Name: 'one' },
  },
  {
    ...folder,
    form: 'identity/moveFolder',
    before: 'hearth iam folder create one --parent teams',
    open: [['Move', 'folder/default/one']],
    fields: { 'Parent folder': 'None' },
  },
  {
    ...account,
    form: 'identity/CreateAccount',
    before: '',
    open: ['Create service account'],
    fields: { Name: 'ci' },
    read: '/v1/projects/default/service-accounts',
  },
  {
    ...account,
    form: 'identity/editPublicKeys',
    open: [['Public keys', 'ci']],
    fields: { Keys: PEM },
    files: { 'key1.pem': PEM },
    read: '/v1/projects/default/service-accounts/ci/public-keys',
  },
  {
    ...account,
    form: 'identity/CreateKey',
    page: '/api-keys?for=service-account/default/ci',
    open: ['Create API key'],
    fields: { Name: 'deploy', 'Limit to role': 'viewer', Scope: 'project/default' },
    read: '/v1/keys?subject=service-account/default/ci',
    varies: ['expires_s'],
  },
  {
    ...client,
    form: 'identity/ClientForm',
    before: '',
    open: ['Create client'],
    fields: {
      'Client ID': 'wiki',
      'Redirect URIs': 'https://wiki.test/back',
      staff: true,
      'Allow the device flow': false,
      'ID token algorithm': 'ES256',
    },
  },
  {
    ...client,
    form: 'identity/ClientForm',
    open: [['Edit', 'wiki']],
    fields: { staff: false, 'Default scopes': '', 'Require PKCE': true },
  },
  {
    ...client,
    form: 'identity/ClientForm',
    before: '',
    open: ['Create client'],
    fields: { 'Client ID': 'wiki', 'Forward authentication for': 'https://wiki.test' },
  },
  {
    ...client,
    form: 'identity/ClientForm',
    open: [['Edit', 'wiki']],
    fields: {
      Audiences: 'pages',
      Roles: 'editor=staff',
      Claims: 'tenant=text:a=b',
      'Let the client get tokens for itself': true,
      'Groups of those tokens': 'staff',
    },
  },
  {
    ...client,
    form: 'identity/ClientForm',
    open: [['Edit', 'wiki']],
    fields: { 'Token format': 'keycloak', 'Token lifetime (s)': '120', 'Allow responses in the URL’s fragment': true },
  },
  {
    ...clientScope,
    open: ['Create scope'],
    fields: {
      Name: 'orders:read',
      Claims: 'tenant=text:a=b\n{"name":"level","source":"attribute:level","type":"integer"}',
      Audiences: 'orders',
      'Required roles': 'staff',
    },
  },
  {
    ...clientScope,
    before: 'hearth iam client-scope create orders:read --audience orders',
    open: [['Edit', 'orders:read']],
    fields: { Audiences: '', Description: 'Reads orders' },
  },
  {
    form: 'identity/editRealm',
    page: '/clients?tab=realms',
    before: `echo '{"realm": "shop"}' > shop.json; hearth iam user import shop.json`,
    open: [['Edit', 'shop']],
    fields: { 'Issuer in Keycloak': 'https://sso.test/realms/shop' },
    read: '/v1/realms/shop',
    after: 'hearth iam realm delete shop',
  },
  { ...client, form: 'identity/RotateSecret', open: [['Rotate secret', 'wiki']] },
  { ...role, open: ['Create role'], fields: { Name: 'starter', 'Find permissions': 'vmc.vm.st', start: true } },
  {
    ...role,
    before: 'hearth iam role create starter vmc.vm.start',
    open: [['Edit', 'starter']],
    fields: { 'Find permissions': 'vmc.vm.st', stop: true },
  },
  {
    form: 'identity/editApplication',
    page: '/roles?tab=applications',
    open: ['Add application'],
    fields: { Name: 'wiki', Actions: 'page.read, page.edit', 'Scope of its resources': 'project/default' },
    read: '/v1/applications/wiki',
    after: 'hearth iam application delete wiki',
  },
  {
    ...signIn,
    form: 'sign-in/editSignIn',
    open: ['Edit'],
    fields: { 'Organisation name': 'Acme & Co' },
    after: 'hearth iam settings update --organisation-name=',
  },
  {
    ...signIn,
    form: 'sign-in/editSessions',
    open: ['Change lifetimes'],
    fields: { 'Browser lifetime': '36h', 'Browser idle timeout': '90m', 'Offer “Remember me”': true },
    after: 'hearth iam sign-in update --session-lifetime 12h --session-idle-timeout 0 --remember-me=false',
  },
  {
    ...signIn,
    form: 'sign-in/editNewUsers',
    before: 'hearth iam group set newcomers; hearth iam smtp set 127.0.0.1 --from id@example.test',
    open: ['Change rules'],
    fields: { 'Default groups': 'newcomers', 'Let anybody create an account': true },
    after:
      'hearth iam sign-in update --clear-default-groups --self-registration=false; hearth iam smtp delete; hearth iam group delete newcomers',
  },
  {
    ...signIn,
    form: 'sign-in/UploadLogo',
    open: ['Upload logo'],
    fields: { Logo: fileOf('logo.svg', '<svg xmlns="http://www.w3.org/2000/svg"/>') },
    read: '/logo',
    after: 'hearth iam settings update --no-logo',
  },
  {
    ...signIn,
    form: 'sign-in/editSmtp',
    before: 'hearth iam smtp set 127.0.0.1 --from old@example.test',
    open: ['Edit server'],
    fields: { Port: '2525', Sender: 'Acme <id@example.test>', Username: 'id', Password: 'secret' },
    input: 'secret',
    read: '/v1/smtp',
    after: 'hearth iam smtp delete',
  },
  {
    ...provider,
    form: 'sign-in/connectProvider',
    before: 'cp ../ca.crt .',
    open: ['Add provider'],
    input: 'secret',
    fields: (t) => ({
      Name: 'corp',
      'Issuer URL': ISSUER,
      'Client ID': 'hearth',
      'Client secret': 'secret',
      'Create users at their first sign-in': true,
      'CA certificate': readFileSync(join(t.scratch, 'ca.crt'), 'utf8'),
    }),
  },
  {
    ...provider,
    form: 'sign-in/editProvider',
    open: [['Edit', 'corp']],
    fields: { 'Group mappings': 'cn=all,o=test=staff', 'Extra scopes': '', 'Trust its second factor': 'Off' },
  },
  {
    ...directory,
    open: ['Add directory'],
    fields: {
      Name: 'corp',
      URL: LDAP,
      'Bind DN': 'cn=admin,o=test',
      'Bind password': 'secret',
      'Do not use StartTLS': true,
    },
  },
  {
    ...directory,
    before: `hearth iam directory set corp ${LDAP} --allow-plaintext`,
    open: [['Edit', 'corp']],
    fields: { 'Synchronize every (s)': '600', 'Username attribute': 'cn' },
  },
  {
    form: 'cluster/addIssuer',
    page: '/keys',
    open: ['Add issuer'],
    fields: { URL: 'https://id.example.test' },
    read: '/v1/issuers',
    varies: ['expires_s'],
    after: 'hearth iam issuer delete https://id.example.test',
  },
];
