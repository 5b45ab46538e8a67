// An invited member's way to a VM on the LAN, in the browser alone. The test's namespace has the LAN's bridge, `lan0`.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { connect } from 'node:net';
import { forms } from '../forms.mjs';
import { succeeded } from '../harness.mjs';

const MEMBER = { username: 'mia@example.test', password: 'a long enough password' };
const ADDRESS = '198.18.0.15';

export async function run(t) {
  const link = await invite(t, forms(t));
  const admin = t.page;
  t.page = await t.newPage();
  await arrive(t, forms(t), link);
  await useVm(t, forms(t));
  if (t.full) {
    await oversee(t, forms(t, admin), admin);
    await useTrash(t, forms(t));
  } else {
    await t.hearth('vm', 'delete', 'files', '--project', 'team', '--purge', '--wait');
  }
  await t.page.context().close();
  t.page = admin;
  await t.hearth('bridge', 'delete', 'site');
  // The overview follows the project that was last open.
  await t.open('/projects/default/vms');
}

async function invite(t, ui) {
  let link;
  await t.step('invite a member', async () => {
    await t.hearth('project', 'create', 'team');
    await t.hearth(
      ...'bridge create site --bridge lan0 --allow-project team --subnet 198.18.0.0/24 --range 198.18.0.10-198.18.0.20'.split(
        ' ',
      ),
    );
    await t.signInAgain();
    await t.open('/users');
    await ui.press('Create user');
    assert.equal(await ui.attempt('Create user', { Username: MEMBER.username }), undefined);
    link = await ui.secret('Link');
    await t.open('/projects/team/access');
    await ui.press('Grant role');
    await ui.dialog.locator(`option[value="${MEMBER.username}"]`).waitFor({ state: 'attached' });
    await ui.fill({ Name: MEMBER.username, Role: 'operator' });
    await ui.press('Preview the effect');
    await ui.shows(`+ ${MEMBER.username}: vmc.vm.create on project/team`);
    await ui.submit('Grant role');
    await ui.row(MEMBER.username).waitFor();
  });
  return link;
}

async function arrive(t, ui, link) {
  const { page } = t;
  await t.step('the invitation ends in the console', async () => {
    assert.equal(new URL(link).origin, t.url);
    await page.goto(link);
    for (const field of await page.getByLabel('new password').all()) await field.fill(MEMBER.password);
    await ui.press('Set password');
    await page.getByRole('link', { name: 'Continue' }).click();
    await t.signIn(MEMBER, page);
    // Aegis's own port leads there too.
    await page.goto('https://127.0.0.1:8443/account');
    await page.getByRole('link', { name: 'Open the console' }).click();
    await ui.heading('Overview');
    // The project has no quota of its own, so the default applies.
    await page.getByRole('group', { name: 'Virtual machines' }).getByText('of 5,000').waitFor();
  });
}

async function useVm(t, ui) {
  const { page } = t;
  await t.step('the member creates a VM on the LAN with a data disk', async () => {
    await ui.follow('Create VM');
    await ui.press('Add data disk');
    await ui.fill(
      {
        Name: 'files',
        Image: 'tiny',
        Network: 'site',
        'IPv4 address': ADDRESS,
        'Data disk 1 (GiB)': '0.25',
        Notes: 'The team’s share',
      },
      page.getByRole('main'),
    );
    await ui.shows('Fits');
    await ui.press('Create VM');
    await ui.shows(`ssh root@${ADDRESS}`);
    await page.getByRole('definition').getByText('connected', { exact: true }).waitFor({ timeout: 240_000 });
    await ui.press('Guest actions');
    await page.getByRole('menuitem', { name: 'Run a command' }).click();
    await ui.submit('Run', { Command: 'cat /sys/block/vd*/size' });
    assert.match(await ui.dialog.locator('pre').innerText(), /^524288$/m);
    await ui.press('Done');
    const ssh = connect(22, ADDRESS);
    assert.match(String(await once(ssh, 'data')), /^SSH-2/);
    ssh.destroy();
    await ui.look('/', '/projects/team/vms/files');
  });
}

async function oversee(t, ui, page) {
  await t.step('an administrator finds the VM from another project', async () => {
    await t.open('/projects/default/vms', page);
    await page.getByRole('link', { name: 'All VMs' }).click();
    await ui.row(/web\s*default/).waitFor();
    await ui.row(/files\s*team/).waitFor();
    await ui.press('Search');
    await page.getByRole('combobox', { name: /^Search pages/ }).fill(ADDRESS);
    await page.getByRole('option', { name: /files/ }).click();
    await ui.heading('files');
    await t.open('/projects/default/vms', page);
  });
}

async function useTrash(t, ui) {
  const { page } = t;
  await t.step('a deleted VM stays in the tasks, and comes back from the trash', async () => {
    await ui.act('Delete', undefined, 'Delete VM', { confirm: 'files' });
    await succeeded(page, 'Delete files');
    await ui.press('Tasks');
    await ui
      .row(/^Delete\s*files\s*done/)
      .getByText(MEMBER.username)
      .waitFor();
    await page.getByRole('link', { name: 'Trash' }).click();
    await ui.look();
    await ui.press('Close tasks');
    await ui.act('Restore', 'files', 'Restore');
    const { volumes, description } = await t.json('vm', 'show', 'files', '--project', 'team');
    assert.deepEqual([volumes, description], [['files-disk2'], 'The team’s share']);
    await t.hearth('vm', 'delete', 'files', '--project', 'team', '--wait');
    await page.reload();
    await ui.act('Purge', 'files', 'Purge', { confirm: 'files' });
    await ui.shows('The trash is empty');
  });
  await t.step('the member cannot create projects', async () => {
    await t.open('/projects');
    await page.getByRole('button', { name: 'Create project', disabled: true }).waitFor();
  });
}
