import type { Aegis } from '../../api/client';
import { Button, Card, Loaded, Properties } from '../../kit';
import { cli } from '../../lib/command';
import { editCurrent, openSettings } from '../shared';
import { permission, readSettings, saveSettings, useSignInSettings } from './settings';

const editNewUsers = (current: Aegis['SignInSettings']) =>
  openSettings<Aegis['SignInSettingsUpdate']>({
    title: 'New users',
    submitLabel: 'Save',
    isEdit: true,
    initial: current,
    settings: {
      default_groups: {
        label: 'Default groups',
        kind: 'lines',
        hint: 'One on each line. Users from imports, LDAP and SCIM do not join them.',
        flag: 'default-group',
        clear: '--clear-default-groups',
      },
      self_registration: {
        label: 'Let anybody create an account',
        kind: 'checkbox',
        hint: 'Needs a mail server. These users can sign in to every client that has no allowed groups.',
      },
    },
    cli: ({ changeFlags }) => cli('iam', 'sign-in', 'update', changeFlags),
    onSubmit: ({ changes }) => saveSettings(current, changes),
  });

export function NewUserSettings() {
  const query = useSignInSettings();
  return (
    <Card
      title="New users"
      actions={
        <Button permission={permission} onClick={() => editCurrent(readSettings(), editNewUsers)}>
          Change rules
        </Button>
      }
    >
      <Loaded query={query}>
        {(settings) => (
          <Properties
            items={[
              ['Default groups', settings.default_groups?.join(', ') || 'None'],
              ['Self-registration', settings.self_registration ? 'Anybody with an email address' : 'Off'],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
