import assert from 'node:assert/strict';
import { forms } from '../forms.mjs';

export const sweep = ['/docs', '/docs/guides/backups', '/docs/runbooks/lost-quorum', '/docs?q=quorum'];

export async function run(t) {
  await t.step('Help opens the page’s guide, whose links lead to others', async () => {
    await t.open('/projects/default/quota');
    const [tab] = await Promise.all([
      t.page.context().waitForEvent('page'),
      t.page.getByRole('link', { name: 'Help', exact: true }).click(),
    ]);
    const ui = forms(t, tab);
    assert.match(await tab.locator(new URL(tab.url()).hash).innerText(), /quota/i);
    await ui.follow('Documentation');
    await ui.follow('Your first VM');
    await ui.heading('Your first VM');
    await tab.getByRole('navigation', { name: 'Contents' }).getByRole('link', { name: 'The web console' }).click();
    await ui.heading('The web console');
    await tab.goto('/console/docs/guides/missing');
    await ui.shows('no such page');
    await tab.close();
  });
  await t.step('the search leads to a section', async () => {
    const page = await t.newPage();
    await page.goto('/console/docs');
    await page.getByRole('searchbox', { name: 'Search the manual' }).pressSequentially('join replacement');
    await forms(t, page).follow('A lost machine › Join the replacement');
    await forms(t, page).heading('A lost machine');
    assert.equal(new URL(page.url()).hash, '#join-the-replacement');
    await page.context().close();
  });
  await t.step('the runbooks need no sign-in', async () => {
    const page = await t.newPage();
    await page.goto('/console/docs');
    await forms(t, page).follow('runbooks');
    await forms(t, page).heading('Runbooks');
    await page.context().close();
  });
}
