import { aegis, unwrap, type Aegis } from '../../api/client';
import { Checkbox, FormDialog, RadioGroup, TextField, toast, useForm } from '../../kit';
import { cli, flag } from '../../lib/command';
import { NewPasswordFields, boolFlag, openForm, openSecret, operands, type Closable } from '../shared';

export type User = Aegis['UserView'];

export const usernameOf = (user: User) => user.username ?? user.name;

export const userParams = (user: User) => ({ path: { user: user.name } });

const MFA_HINT = 'The user sets one up at the next sign-in.';

/** Creates a link with which the user sets a password, and shows or sends it. */
async function issueLink(user: User, send_email: boolean) {
  const link = await unwrap(
    aegis.POST('/v1/users/{user}/password-link', { params: userParams(user), body: { send_email } }),
  );
  if (link.sent_to) return toast.success(`Sent a link to ${link.sent_to}`);
  openSecret(
    `Password link for ${usernameOf(user)}`,
    [['Link', link.url]],
    `Give it to the user. It works once, until ${new Date(link.expires_s * 1000).toLocaleString()}.`,
  );
}

export function CreateUser({ onClose }: Closable) {
  const { values, bind } = useForm({
    name: '',
    fullName: '',
    email: '',
    method: 'link',
    password: '',
    require_mfa: false,
  });
  const { name, fullName, email, method, require_mfa } = values;
  const password = method === 'password' ? values.password : undefined;
  async function create() {
    const user = await unwrap(
      aegis.POST('/v1/users', {
        body: { name, display_name: fullName || undefined, email: email || undefined, password, require_mfa },
      }),
    );
    if (method === 'password') return;
    await issueLink(user, method === 'email').catch((error: unknown) => {
      toast.error(`Created ${name}, but not the invitation`, error);
      openForm(ResetPassword, { user });
    });
  }
  const options = [
    flag('display-name', fullName),
    flag('email', email),
    method === 'password' ? '--password-stdin' : '--invite',
    flag('send-email', method === 'email'),
    flag('require-mfa', require_mfa),
  ];
  return (
    <FormDialog
      title="Create user"
      submitLabel="Create user"
      onClose={onClose}
      cli={cli('iam', 'user', 'create', options, operands(name))}
      terraform={method === 'link' ? terraform('hearth_user', name, { name, display_name: fullName, email, require_mfa: require_mfa || undefined }) : undefined} onSubmit={create}
    >
      <TextField label="Username" required hint="Such as ada or ada@example.com." {...bind('name')} />
      <TextField label="Full name" {...bind('fullName')} />
      <TextField label="Email" inputMode="email" required={method === 'email'} {...bind('email')} />
      <RadioGroup
        label="First sign-in"
        options={[
          { value: 'link', label: 'Show an invitation link' },
          { value: 'email', label: 'Send the link' },
          { value: 'password', label: 'Set a password' },
        ]}
        {...bind('method')}
      />
      {method === 'password' && (
        <NewPasswordFields
          label="Password"
          required
          minLength={10}
          hint="At least 10 characters."
          {...bind('password')}
        />
      )}
      <Checkbox label="Require a second factor" hint={MFA_HINT} {...bind('require_mfa')} />
    </FormDialog>
  );
}

export function EditUser({ user, onClose }: { user: User } & Closable) {
  const old = {
    display_name: user.display_name ?? '',
    email: user.email ?? '',
    require_mfa: user.require_mfa ?? false,
  };
  const { values, bind } = useForm(old);
  // An address that is sent counts as verified, so an unchanged one is not sent.
  const changed = <K extends keyof typeof old>(key: K) => (values[key] === old[key] ? undefined : values[key]);
  const [display_name, email, require_mfa] = [changed('display_name'), changed('email'), changed('require_mfa')];
  const options = [
    display_name !== undefined && `--display-name=${display_name}`,
    email !== undefined && `--email=${email}`,
    require_mfa !== undefined && boolFlag('require-mfa', require_mfa),
  ];
  return (
    <FormDialog
      title={`Edit ${usernameOf(user)}`}
      submitLabel="Save"
      onClose={onClose}
      disabled={!options.some(Boolean)}
      cli={cli('iam', 'user', 'update', user.name, options)}
      onSubmit={() =>
        aegis.PATCH('/v1/users/{user}', { params: userParams(user), headers: ifMatch(user), body: { display_name, email, require_mfa } })
      }
    >
      <TextField label="Full name" {...bind('display_name')} />
      <TextField label="Email" inputMode="email" {...bind('email')} />
      <Checkbox label="Require a second factor" hint={MFA_HINT} {...bind('require_mfa')} />
    </FormDialog>
  );
}

export function ResetPassword({ user, onClose }: { user: User } & Closable) {
  const { values, bind } = useForm({ send: false });
  return (
    <FormDialog
      title={`Reset password of ${usernameOf(user)}`}
      description="Creates a link with which the user chooses a new password."
      submitLabel="Create link"
      onClose={onClose}
      cli={cli('iam', 'user', 'reset-password', user.name, flag('send-email', values.send))}
      onSubmit={() => issueLink(user, values.send)}
    >
      {user.email && <Checkbox label={`Send it to ${user.email}`} {...bind('send')} />}
    </FormDialog>
  );
}
