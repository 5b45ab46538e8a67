// Signing in and out, what protects the session, and what a viewer can do.
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises';
import { join } from 'node:path';

const FIRST_LOAD_BYTES = 250_000;
const VM = '/v1/projects/default/vms/web';

/** The status of a request that a script of the page sends. */
const statusInPage = (page, method, path, body) =>
  page.evaluate(
    async ([url, init]) => (await fetch(url, init)).status,
    [path, { method, body: JSON.stringify(body), headers: { 'content-type': 'application/json' } }],
  );

export async function signIn(t) {
  const { page } = t;
  await t.step('sign in', async () => {
    const files = new Set();
    const record = (request) => new URL(request.url()).pathname.startsWith('/console/') && files.add(request.url());
    page.on('request', record);
    await page.goto('/');
    await t.signIn(t.admin);
    await page.getByRole('group', { name: 'node01' }).waitFor();
    page.off('request', record);
    let bytes = 0;
    for (const file of files) {
      const headers = (await page.request.head(file, { headers: { 'accept-encoding': 'gzip' } })).headers();
      assert.equal(headers['content-encoding'], 'gzip', file);
      assert.match(headers['content-security-policy'], /^default-src 'none'; script-src 'self'; style-src 'self';/);
      bytes += Number(headers['content-length']);
    }
    console.log(`first load: ${bytes} bytes with gzip, in ${files.size} files`);
    assert(files.size > 2 && bytes < FIRST_LOAD_BYTES);
  });

  await t.step('scripts get no token, and other origins no session', async () => {
    const cookies = await page.context().cookies();
    assert.deepEqual(
      cookies.map(({ name, httpOnly, secure, sameSite }) => [name, httpOnly, secure, sameSite]),
      [['__Host-hearth', true, true, 'Lax']],
    );
    assert.equal(await statusInPage(page, 'POST', '/session/token'), 401);
    assert.equal(await statusInPage(page, 'POST', '/services/aegis/v1/whoami/tokens', {}), 403);
    const search = async (headers) =>
      (await page.request.post('/v1/search/what', { headers, data: { on: 'root' } })).status();
    assert.deepEqual(
      [await search({ origin: t.url }), await search({ origin: 'https://other.test' }), await search({})],
      [200, 403, 403],
    );
  });
}

export async function viewer(t) {
  await t.step('a viewer cannot change anything', async () => {
    const user = { username: 'console-viewer', password: 'only looking, thank you' };
    await t.hearth('iam', 'user', 'create', user.username, '--password-stdin', { input: user.password });
    await t.hearth('iam', 'binding', 'create', `user/${user.username}`, 'viewer', '--on', 'project/default');
    const before = await t.json('vm', 'show', 'web');
    const page = await t.newPage();
    await page.goto('/console/projects/default/vms/web');
    await t.signIn(user, page);
    await page.getByRole('button', { name: 'Stop', disabled: true }).click({ force: true });
    await page.getByText('You need the permission vmc.vm.stop').waitFor();
    // The locked button is a courtesy; the server is what refuses.
    for (const [method, path, body] of [
      ['POST', `${VM}/stop`, {}],
      ['PATCH', VM, { vcpus: 2 }],
      ['DELETE', VM],
      ['POST', `${VM}/snapshots`, { name: 'mine' }],
      ['POST', '/v1/projects/default/vms', { name: 'mine', image: 'tiny' }],
      ['POST', '/v1/projects/default/volumes', { name: 'mine', size_bytes: 1 << 20 }],
      ['DELETE', '/v1/projects/default/images/uploaded'],
      ['POST', '/v1/bindings', { subject: `user/${user.username}`, role: 'admin', on: 'project/default' }],
    ]) {
      assert.equal(await statusInPage(page, method, path, body), 403, `${method} ${path}`);
    }
    assert.equal((await t.json('vm', 'show', 'web')).generation, before.generation);
    await t.open('/', page);
    await page.getByRole('link', { name: 'web, running' }).waitFor();
    await page.context().close();
  });
}

export async function signOut(t) {
  const { page } = t;
  await t.step('the session survives a restart of Aegis and the proxy', async () => {
    for (const name of ['aegis', 'api']) {
      process.kill(parseInt(await readFile(join(t.dataDirectory, `run/${name}.pid`), 'utf8')), 'SIGKILL');
    }
    let status = 0;
    for (let tries = 0; tries < 180 && (status === 0 || status >= 500); tries++) {
      await page.waitForTimeout(500);
      status = await statusInPage(page, 'GET', '/v1/whoami').catch(() => 0);
    }
    assert.equal(status, 200);
  });

  await t.step('sign out', async () => {
    const [{ name, value }] = await page.context().cookies();
    await page.getByRole('button', { name: /^Account:/ }).click();
    await page.getByRole('menuitem', { name: 'Sign out' }).click();
    await page.getByLabel('Username').waitFor();
    assert.equal((await page.request.get('/v1/whoami', { headers: { cookie: `${name}=${value}` } })).status(), 401);
  });
}
