import { monitor, type Monitor } from '../../api/client';
import {
  Advanced,
  Checkbox,
  FieldRow,
  FormDialog,
  NameField,
  SelectField,
  TextArea,
  TextField,
  useForm,
  type Option,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { boolFlag, words, type Closable } from '../shared';

type Target = Monitor['NotificationTarget'];

const KINDS: Option<Target['kind']>[] = [
  { value: 'mail', label: 'Mail' },
  { value: 'webhook', label: 'Webhook' },
  { value: 'slack', label: 'Slack' },
  { value: 'ntfy', label: 'ntfy' },
  { value: 'heartbeat', label: 'Heartbeat' },
];

const initial = (target?: Target) => ({
  name: target?.name ?? '',
  kind: target?.kind ?? 'mail',
  setsServer: !target,
  url: '',
  token: '',
  to: target?.to.join(', ') ?? '',
  host: target?.smtp?.host ?? '',
  port: String(target?.smtp?.port ?? ''),
  security: target?.smtp?.security ?? 'starttls',
  from: target?.smtp?.from ?? '',
  username: target?.smtp?.username ?? '',
  password: '',
  ca: target?.smtp?.ca ?? '',
  severity: target?.min_severity ?? 'warning',
  checks: target?.checks.join(', ') ?? '',
  excluded: target?.exclude_checks.join(', ') ?? '',
  enabled: target?.enabled ?? true,
});

function toSettings(values: ReturnType<typeof initial>): Monitor['NotificationSettings'] {
  const { kind, url, token, host, port, security, from, username, password } = values;
  const ca = values.ca || undefined;
  const server =
    kind === 'mail'
      ? { smtp: { host, port: Number(port) || undefined, security, from, username, password, ca } }
      : { endpoint: { url, token: token || undefined, ca } };
  return {
    enabled: values.enabled,
    ...(values.setsServer && server),
    ...(kind === 'mail' && { to: words(values.to) }),
    ...(kind !== 'heartbeat' && {
      min_severity: values.severity,
      checks: words(values.checks),
      exclude_checks: words(values.excluded),
    }),
  };
}

// Secrets never appear in a command; it names files that hold them.
const toFlags = ({ smtp, endpoint, ...rest }: Monitor['NotificationSettings']) => [
  flag('url-file', endpoint && 'url.txt'),
  flag('token-file', endpoint?.token && 'token.txt'),
  flag('to', rest.to),
  flag('from', smtp?.from),
  flag('smtp-host', smtp?.host),
  flag('smtp-port', smtp?.port),
  flag('smtp-security', smtp?.security),
  flag('smtp-username', smtp?.username),
  flag('ca', (smtp ?? endpoint)?.ca && 'ca.crt'),
  flag('min-severity', rest.min_severity),
  flag('check', rest.checks),
  flag('exclude-check', rest.exclude_checks),
];

export function TargetForm({ target, onClose }: { target?: Target } & Closable) {
  const { values, bind } = useForm(initial(target));
  const { name, kind, setsServer } = values;
  const settings = toSettings(values);
  const command = target
    ? ['update', name, boolFlag('enabled', values.enabled), '--clear-checks']
    : ['create', name, flag('kind', kind)];
  const submit = () =>
    target
      ? monitor.PATCH('/v1/notification-targets/{target}', { params: { path: { target: name } }, headers: ifMatch(target), body: settings })
      : monitor.POST('/v1/notification-targets', { body: { name, kind, settings } });
  return (
    <FormDialog
      title={target ? `Edit target ${name}` : 'Add notification target'}
      submitLabel={target ? 'Save' : 'Add target'}
      onClose={onClose}
      onSubmit={submit}
      cli={cli('notification', 'target', command, toFlags(settings))}
    >
      {target ? (
        <>
          <Checkbox label="Enabled" {...bind('enabled')} />
          <Checkbox label="Change the server" hint="You must enter its secrets again." {...bind('setsServer')} />
        </>
      ) : (
        <FieldRow>
          <NameField {...bind('name')} />
          <SelectField label="Kind" options={KINDS} {...bind('kind')} />
        </FieldRow>
      )}
      {kind === 'mail' && <TextField label="Recipients" required hint="Separated by commas." {...bind('to')} />}
      {setsServer && kind === 'mail' && (
        <>
          <TextField label="Sender" required placeholder="hearth@example.org" {...bind('from')} />
          <FieldRow>
            <TextField label="SMTP host" required {...bind('host')} />
            <TextField label="Port" type="number" min={1} max={65535} placeholder="Default" {...bind('port')} />
            <SelectField label="Encryption" options={['starttls', 'tls', 'plaintext']} {...bind('security')} />
          </FieldRow>
          <FieldRow>
            <TextField label="Username" {...bind('username')} />
            <TextField
              label="Password"
              type="password"
              autoComplete="new-password"
              required={!!values.username}
              {...bind('password')}
            />
          </FieldRow>
        </>
      )}
      {setsServer && kind !== 'mail' && (
        <>
          <TextField
            label="URL"
            type="url"
            required
            hint="It is stored encrypted and not shown again."
            {...bind('url')}
          />
          <TextField label="Bearer token" type="password" autoComplete="new-password" {...bind('token')} />
        </>
      )}
      {kind !== 'heartbeat' && (
        <>
          <SelectField label="Lowest severity" options={['warning', 'critical']} {...bind('severity')} />
          <FieldRow>
            <TextField label="Only these checks" placeholder="All" {...bind('checks')} />
            <TextField label="Excluded checks" placeholder="None" {...bind('excluded')} />
          </FieldRow>
        </>
      )}
      {setsServer && (
        <Advanced>
          <TextArea
            label="CA certificate"
            hint="In PEM format, if the system does not trust the server."
            {...bind('ca')}
          />
        </Advanced>
      )}
    </FormDialog>
  );
}
