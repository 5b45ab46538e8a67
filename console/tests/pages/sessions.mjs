// Signing in with a second factor, and what becomes of open consoles when their user loses access.
import assert from 'node:assert/strict';
import { createHmac } from 'node:crypto';

const VM = '/projects/default/vms/web';
const PASSWORD = 'a long enough password';
const POLICY_VIOLATION = 1008;

export async function run(t) {
  if (!t.full) return;
  await secondFactor(t);
  await revocation(t);
}

/** The code of RFC 6238 for a key in base 32, `ahead` periods from now. */
function totp(key, ahead = 0) {
  const value = (digit) => 'ABCDEFGHIJKLMNOPQRSTUVWXYZ234567'.indexOf(digit).toString(2).padStart(5, '0');
  const bits = key
    .toUpperCase()
    .match(/[A-Z2-7]/g)
    .map(value)
    .join('');
  const secret = Buffer.from(bits.match(/.{8}/g).map((byte) => parseInt(byte, 2)));
  const counter = Buffer.alloc(8);
  counter.writeBigUInt64BE(BigInt(Math.floor(Date.now() / 30_000) + ahead));
  const digest = createHmac('sha1', secret).update(counter).digest();
  return String((digest.readUInt32BE(digest.at(-1) & 15) & 0x7fffffff) % 1e6).padStart(6, '0');
}

async function createOperator(t, username, ...conditions) {
  await t.hearth('iam', 'user', 'create', username, '--password-stdin', { input: PASSWORD });
  const grant = [`user/${username}`, 'operator', '--on', 'project/default', ...conditions];
  await t.hearth('iam', 'binding', 'create', ...grant);
  const bindings = await t.json('iam', 'binding', 'list', '--on', 'project/default');
  return bindings.find(({ subject }) => subject === grant[0]);
}

async function secondFactor(t) {
  const page = await t.newPage();
  const press = (name) => page.getByRole('button', { name, exact: true }).click();
  async function givePassword() {
    await page.context().clearCookies();
    await page.goto(`/console${VM}`);
    await page.getByLabel('Username').fill('carol');
    await page.getByLabel('Password').fill(PASSWORD);
    await t.screenshot('sign-in', page);
    await press('Sign in');
    await page.getByLabel('Code', { exact: true }).waitFor();
    assert.equal((await page.request.get('/v1/whoami')).status(), 401);
  }
  async function giveCode(code) {
    await page.getByLabel('Code', { exact: true }).fill(code);
    await page.keyboard.press('Enter');
  }
  // The role needs a recent second factor, so the page of the VM shows that the session has one.
  const arrived = () => page.locator('.page-header .badge', { hasText: 'running' }).waitFor();

  await t.step('enrol a second factor, and sign in with it', async () => {
    await createOperator(t, 'carol', '--mfa-within', '3600');
    await t.hearth('iam', 'user', 'update', 'carol', '--require-mfa');
    await givePassword();
    await t.screenshot('sign-in enrolment', page);
    const key = await page.locator('code').innerText();
    await giveCode(totp(key));
    const recoveryCode = await page.getByRole('listitem').first().innerText();
    await page.getByRole('link', { name: 'Continue' }).click();
    await arrived();

    await givePassword();
    await giveCode(totp(key, 100));
    await page.getByRole('alert').waitFor();
    await t.screenshot('sign-in wrong code', page);
    // The current code has been used.
    await giveCode(totp(key, 1));
    await arrived();

    await givePassword();
    await giveCode(recoveryCode);
    await arrived();
  });
  await page.context().close();
}

async function revocation(t) {
  for (const [username, endpoint, revoke, reason] of [
    ['dave', 'console', () => t.hearth('iam', 'user', 'disable', 'dave'), /disabled/],
    ['erin', 'vnc', ({ id }) => t.hearth('iam', 'binding', 'delete', id), /vmc\.vm\.console/],
  ]) {
    await t.step(`an open ${endpoint} WebSocket closes when its user loses access`, async () => {
      const binding = await createOperator(t, username);
      const page = await t.newPage();
      await page.goto(`/console${VM}`);
      await t.signIn({ username, password: PASSWORD }, page);
      // Not the console itself, which would leave the page on its own.
      await page.goto('/console/licenses.txt');
      await page.evaluate(
        (url) => {
          window.socket = new window.WebSocket(url);
          window.socket.onclose = ({ code, reason }) => (window.closedWith = { code, reason });
        },
        `${t.url.replace('https', 'wss')}/v1${VM}/${endpoint}`,
      );
      await page.waitForFunction(() => window.socket.readyState > 0);
      // The server has checked it again by now.
      await page.waitForTimeout(3000);
      assert.equal(await page.evaluate(() => window.closedWith), undefined);
      await revoke(binding);
      const closed = await (await page.waitForFunction(() => window.closedWith, null, { polling: 250 })).jsonValue();
      assert.equal(closed.code, POLICY_VIOLATION);
      assert.match(closed.reason, reason);
      await page.context().close();
    });
  }
}
