// A browser and the CLI, both pointed at a running cluster. tests/functional/console.rs starts the cluster.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdir, readFile } from 'node:fs/promises';
import { join } from 'node:path';
import { promisify } from 'node:util';
import axe from 'axe-core';
import { launch } from './browser/launch.mjs';

const TIMEOUT_MS = 90_000;
const AEGIS_PORT = 8443;

/** Markup that sets `window.injected` if it is ever treated as HTML. */
export const MARKUP = '<script>window.injected=1</script><img src=x onerror="window.injected=1">';

function variable(name) {
  assert(process.env[name], `${name} is not set`);
  return process.env[name];
}

/** Runs in the page. A toast disappears after seconds, which a test on a busy machine could miss. */
function recordToasts() {
  window.successes = new Set();
  const record = () =>
    document.querySelectorAll('.toast.success strong').forEach((title) => window.successes.add(title.textContent));
  new window.MutationObserver(record).observe(document, { subtree: true, childList: true, attributeFilter: ['class'] });
}

/** Waits until the page has shown a toast of success whose title starts with `title`. */
export const succeeded = (page, title) =>
  page.waitForFunction((start) => [...window.successes].some((text) => text.startsWith(start)), title, {
    polling: 250,
  });

export async function start() {
  const { hostname, port } = new URL(variable('CONSOLE_URL'));
  const browser = await launch(hostname, [port, AEGIS_PORT]);
  const credentials = await readFile(join(variable('HEARTH_DATA_DIR'), 'admin-credentials'), 'utf8');
  const t = {
    url: variable('CONSOLE_URL'),
    hearthPath: variable('CONSOLE_HEARTH'),
    imageFile: variable('HEARTH_TINY_IMAGE'),
    scratch: variable('CONSOLE_SCRATCH'),
    screenshots: variable('CONSOLE_SCREENSHOTS'),
    dataDirectory: variable('HEARTH_DATA_DIR'),
    admin: { username: /username: (.*)/.exec(credentials)[1], password: /password: (.*)/.exec(credentials)[1] },
    project: 'default',
    full: process.env.HEARTH_TEST_LEVEL === 'full',
    /** Uncaught exceptions, violations of the content security policy, and markup that became elements. */
    problems: [],
    /** What axe and the layout checks have found. They fail the test at its end, so that one run lists them all. */
    findings: [],
    close: () => browser.close(),

    /** A page with its own cookies. */
    async newPage() {
      const context = await browser.newContext({
        baseURL: t.url,
        ignoreHTTPSErrors: true,
        viewport: { width: 1360, height: 900 },
        reducedMotion: 'reduce',
      });
      context.setDefaultTimeout(TIMEOUT_MS);
      await context.addInitScript(recordToasts);
      const page = await context.newPage();
      // A test may leave a form at any time, unless it listens for the question itself.
      page.on('dialog', (dialog) => page.listenerCount('dialog') === 1 && dialog.accept());
      page.on('pageerror', (error) => t.problems.push(`${page.url()}: ${error.stack}`));
      page.on(
        'console',
        (message) =>
          /Content Security Policy/i.test(message.text()) && t.problems.push(`${page.url()}: ${message.text()}`),
      );
      page.on(
        'request',
        (request) =>
          request.url().endsWith('/x') &&
          request.resourceType() === 'image' &&
          t.problems.push(`${page.url()}: markup was rendered`),
      );
      return page;
    },

    /** Opens a page of the console, without a reload if the console is already open, and waits for its data. */
    async open(path, page = t.page) {
      if (page.url().startsWith(`${t.url}/console/`)) {
        await page.evaluate((target) => {
          document.querySelector('h1')?.setAttribute('data-previous', '');
          const isSamePage = window.location.pathname === target.split('?')[0];
          if (isSamePage) document.querySelector('h1')?.removeAttribute('data-previous');
          window.history.pushState(null, '', target);
        }, `/console${path}`);
      } else {
        await page.goto(`/console${path}`);
      }
      await page.locator('h1:not([data-previous]):visible').waitFor();
      await page.waitForFunction(() => !document.querySelector('.skeleton'));
    },

    /** Creating credentials and changing sign-in settings need a sign-in within 15 minutes, in the CLI too. */
    async signInAgain() {
      await t.hearth('login', '--username', t.admin.username, '--password-stdin', { input: t.admin.password });
      await t.page.goto('/session/sign-in');
      await t.signIn(t.admin);
    },

    async signIn({ username, password }, page = t.page) {
      await page.getByLabel('Username').fill(username);
      await page.getByLabel('Password').fill(password);
      await page.getByRole('button', { name: 'Sign in', exact: true }).click();
      await page.getByRole('button', { name: `Account: ${username}` }).waitFor();
    },

    /** Runs the CLI as the administrator and returns its output. A last argument `{ input }` is its standard input. */
    async hearth(...args) {
      const { input = '' } = typeof args.at(-1) === 'object' ? args.pop() : {};
      const running = promisify(execFile)(t.hearthPath, args, { maxBuffer: 64 << 20 });
      running.child.stdin.on('error', () => {}).end(input);
      return (await running).stdout;
    },

    json: async (...args) => JSON.parse(await t.hearth('-o', 'json', ...args)),

    /** Serious and critical findings of axe. */
    async axe(page = t.page) {
      if (!(await page.evaluate(() => 'axe' in window))) await page.evaluate(axe.source);
      const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ['violations'] }));
      return violations
        .filter(({ impact }) => impact === 'serious' || impact === 'critical')
        .flatMap(({ id, nodes }) => nodes.map((node) => `${page.url()}: ${id}: ${node.html} ${node.failureSummary}`));
    },

    async screenshot(name, page = t.page) {
      await mkdir(t.screenshots, { recursive: true });
      await page.screenshot({ path: join(t.screenshots, `${name.replace(/[^\w-]+/g, '-').replace(/^-/, '')}.png`) });
    },

    async step(name, body) {
      const started = performance.now();
      try {
        await body();
        assert.deepEqual(t.problems, []);
        assert.equal(await t.page.evaluate(() => window.injected), undefined);
      } catch (error) {
        console.log(`FAILED: ${name}\n${await t.page.locator('body').innerText()}\n${t.problems.join('\n')}`);
        await t.screenshot('failure');
        throw error;
      }
      console.log(`ok: ${name} (${((performance.now() - started) / 1000).toFixed(1)} s)`);
    },
  };
  t.page = await t.newPage();
  return t;
}
