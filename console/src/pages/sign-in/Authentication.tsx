import { useState } from 'react';
import { aegis, fileBody, type Aegis } from '../../api/client';
import { Button, Card, FileField, FormDialog, Loaded, Page, Properties, Tabs } from '../../kit';
import { cli, flag } from '../../lib/command';
import { editCurrent, openConfirm, openForm, openSettings, yesNo, type Closable } from '../shared';
import { Directories } from './Directories';
import { Email } from './Email';
import { NewUserSettings } from './NewUserSettings';
import { Providers } from './Providers';
import { SessionSettings } from './SessionSettings';
import { permission, readSettings, saveSettings, useSignInSettings } from './settings';

export function Authentication() {
  return (
    <Page title="Authentication" description="How people sign in to the cluster and its applications.">
      <Tabs
        tabs={[
          {
            id: 'settings',
            label: 'Settings',
            content: (
              <>
                <SignInSettings />
                <SessionSettings />
                <NewUserSettings />
                <Email />
              </>
            ),
          },
          { id: 'providers', label: 'Identity providers', content: <Providers /> },
          { id: 'ldap', label: 'LDAP directories', content: <Directories /> },
        ]}
      />
    </Page>
  );
}

const editSignIn = (current: Aegis['SignInSettings']) =>
  openSettings<Aegis['SignInSettingsUpdate']>({
    title: 'Sign-in settings',
    submitLabel: 'Save',
    isEdit: true,
    initial: current,
    settings: {
      organisation_name: { label: 'Organisation name', hint: 'Shown on the sign-in pages and in email.' },
      require_mfa: { label: 'Require a second factor of every user', kind: 'checkbox' },
    },
    cli: ({ changeFlags }) => cli('iam', 'settings', 'update', changeFlags),
    onSubmit: ({ changes }) => saveSettings(current, changes),
  });

function UploadLogo({ onClose }: Closable) {
  const [file, setFile] = useState<File>();
  return (
    <FormDialog
      title="Upload logo"
      submitLabel="Upload logo"
      onClose={onClose}
      cli={cli('iam', 'settings', 'update', flag('logo', file?.name))}
      onSubmit={() => aegis.PUT('/v1/sign-in-settings/logo', fileBody(file))}
    >
      <FileField
        label="Logo"
        required
        accept="image/*"
        hint="PNG, JPEG, GIF, WebP or SVG, up to 128 KiB."
        onChange={setFile}
      />
    </FormDialog>
  );
}

const removeLogo = () =>
  openConfirm({
    title: 'Remove logo',
    submitLabel: 'Remove logo',
    loses: ['The uploaded image'],
    cli: cli('iam', 'settings', 'update', '--no-logo'),
    onSubmit: () => aegis.DELETE('/v1/sign-in-settings/logo'),
  });

function SignInSettings() {
  const query = useSignInSettings();
  return (
    <Card
      title="Sign-in pages"
      actions={
        <>
          {query.data?.has_logo && (
            <Button permission={permission} onClick={removeLogo}>
              Remove logo
            </Button>
          )}
          <Button permission={permission} onClick={() => openForm(UploadLogo, {})}>
            Upload logo
          </Button>
          <Button permission={permission} onClick={() => editCurrent(readSettings(), editSignIn)}>
            Edit
          </Button>
        </>
      }
    >
      <Loaded query={query}>
        {(settings) => (
          <Properties
            items={[
              ['Organisation name', settings.organisation_name],
              ['Own logo', yesNo(settings.has_logo)],
              ['Second factor', settings.require_mfa ? 'Required of every user' : 'As users and groups require'],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
