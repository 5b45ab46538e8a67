// Using the console's menus and dialogs by their labels, as a person does.
import assert from 'node:assert/strict';
import { readFile } from 'node:fs/promises'; import { differences } from './terraform.mjs';

const exact = true;

export function forms(t, page = t.page) {
  const dialog = page.getByRole('dialog');
  const ui = {
    dialog,
    press: (name) => page.getByRole('button', { name, exact }).first().click(),
    follow: (name) => page.getByRole('main').getByRole('link', { name, exact }).click(),
    row: (text) => page.getByRole('row').filter({ hasText: text }),
    shows: (text) => page.getByText(text).first().waitFor(),
    heading: (name) => page.getByRole('heading', { level: 1, name, exact }).waitFor(),

    /** Chooses from the menu of a table's row, or without `row` from that of the page. */
    async choose(item, row) {
      await page
        .getByRole('button', { name: row ? `Actions for ${row}` : 'More actions' })
        .first()
        .click();
      await page.getByRole('menuitem', { name: item, exact }).click();
    },

    /** Sets fields by label: a boolean for a checkbox or radio button, an object for a file. */
    async fill(fields, scope = dialog) {
      for (const [label, value] of Object.entries(fields)) {
        const field = (
          label === 'confirm' ? scope.getByLabel(/to confirm$/) : scope.getByLabel(label, { exact })
        ).first();
        const tag = await field.evaluate((element) => {
          element.closest('details')?.setAttribute('open', '');
          return element.tagName;
        });
        if (typeof value === 'boolean') await field.setChecked(value);
        else if (typeof value === 'object') await field.setInputFiles(value);
        else if (tag === 'SELECT') await field.selectOption(value);
        else await field.fill(value);
      }
    },

    /** Submits the dialog and returns its error, if it stays open with one. The full level also checks it with axe. */
    async attempt(label, fields = {}) {
      await ui.fill(fields);
      const button = await dialog.getByRole('button', { name: label, exact }).elementHandle();
      if (t.full) {
        t.findings.push(...(await t.axe(page)));
        await t.screenshot(`dialog ${await dialog.getByRole('heading').first().innerText()}`.slice(0, 60), page);
      }
      await button.click();
      const outcome = await page.waitForFunction((submit) => {
        if (!submit.isConnected) return { closed: true };
        const invalid = submit.form.querySelector(':is(input, select, textarea):invalid');
        const error = invalid?.validationMessage ?? submit.form.querySelector('[role=alert]')?.textContent;
        return submit.ariaBusy !== 'true' && error && { error };
      }, button);
      return (await outcome.jsonValue()).error;
    },

    async submit(label, fields) {
      await dialog.waitFor(); await ui.fill(fields ?? {});
      const [block] = await dialog.locator('[data-equivalent=terraform]').allTextContents();
      assert.equal(await ui.attempt(label), undefined);
      if (block) t.findings.push(...(await differences(t, block)));
    },

    /** Opens a dialog with a button and submits it. `label` is needed if the two buttons differ. */
    async create(button, fields, label = button) {
      await ui.press(button);
      await ui.submit(label, fields);
    },

    /** Opens a dialog from a row's menu and submits it. */
    async act(item, row, label, fields) {
      await ui.choose(item, row);
      await ui.submit(label, fields);
    },

    /** Reads a value of a dialog that shows credentials, and closes it. */
    async secret(label) {
      const text = await dialog.getByRole('group', { name: label, exact }).locator('pre').innerText();
      await ui.press('Done');
      return text;
    },

    /** The contents of the file that `start` makes the browser save. */
async download(start) { const [file] = await Promise.all([page.waitForEvent('download'), start()]); return readFile(await file.path()); },

/** Waits for the toast of an operation, and fails if the operation did. */
    async finished(title) {
      const toast = page.locator('.toast.success, .toast.error').filter({ hasText: title }).last();
      assert.match(await toast.getAttribute('class'), /success/, title);
    },

    /** At the full level, checks the current page in both themes and on a phone. */
    async look(...paths) {
      const { sweep } = await import('./acceptance.mjs');
      const here = new URL(page.url());
      if (t.full) await sweep(t, paths.length > 0 ? paths : [here.pathname.replace('/console', '') + here.search]);
    },
  };
  return ui;
}

export const fileOf = (name, contents) => ({
  name,
  mimeType: 'application/octet-stream',
  buffer: Buffer.from(contents),
});
