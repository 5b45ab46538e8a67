import { aegis } from '../../api/client';
import type { Actions } from '../../kit';
import { cli } from '../../lib/command';
import { openConfirm, openForm, openPrompt } from '../shared';
import { EditUser, ResetPassword, userParams, usernameOf, type User } from './userForms';

export function userActions(user: User, onDeleted?: () => void): Actions {
  const [name, params, permission] = [usernameOf(user), userParams(user), 'iam.user.update'];
  const verb = user.disabled ? 'Enable' : 'Disable';
  const toggle = () =>
    openPrompt({
      title: `${verb} ${name}`,
      description: user.disabled
        ? 'The user will be able to sign in again.'
        : 'The user is signed out everywhere and cannot sign in. Roles and groups are kept.',
      submitLabel: `${verb} user`,
      danger: !user.disabled,
      cli: cli('iam', 'user', verb.toLowerCase(), user.name),
      onSubmit: () => aegis.PATCH('/v1/users/{user}', { params, body: { disabled: !user.disabled } }),
    });
  const resetFactor = () =>
    openConfirm({
      title: `Reset second factor of ${name}`,
      submitLabel: 'Reset second factor',
      loses: ['The user’s authenticator app, passkeys and recovery codes'],
      cli: cli('iam', 'user', 'reset-factor', user.name),
      onSubmit: () => aegis.DELETE('/v1/users/{user}/factor', { params }),
    });
  const remove = () =>
    openConfirm({
      title: `Delete user ${name}`,
      submitLabel: 'Delete user',
      loses: [
        'The user’s password, second factors, sessions, API keys and SSH keys',
        'The user’s roles and group memberships',
      ],
      typeToConfirm: name,
      cli: cli('iam', 'user', 'delete', user.name),
      onSubmit: () => aegis.DELETE('/v1/users/{user}', { params }).then(onDeleted),
    });
  return [
    { label: 'Edit', permission, run: () => editCurrent(aegis.GET('/v1/users/{user}', { params }), (current) => openForm(EditUser, { user: current })) },
    {
      label: 'Reset password',
      permission,
      disabled: !!user.directory && `Managed by ${user.directory}`,
      run: () => openForm(ResetPassword, { user }),
    },
    { label: 'Permission boundary', permission: 'iam.boundary.set', run: () => editBoundary(`user/${user.name}`) }, { label: 'Reset second factor', permission, danger: true, run: resetFactor },
    { label: verb, permission, danger: !user.disabled, run: toggle },
    { label: 'Delete', permission: 'iam.user.delete', danger: true, separated: true, run: remove },
  ];
}
