import { useQuery } from '@tanstack/react-query';
import { aegis, unwrap, type Aegis } from '../../api/client';
import { changedMeanwhile } from '../../api/errors';
import { ifMatch, unlessMissing } from '../../api/versions';
import { Button, Card, Loaded, Properties, toast } from '../../kit';
import { cli } from '../../lib/command';
import { caSetting, editCurrent, openConfirm, openSettings } from '../shared';

const permission = 'iam.provider.set';

const editSmtp = (existing?: Aegis['SmtpSettings']) =>
  openSettings<Aegis['SmtpSettings']>({
    title: 'SMTP server',
    submitLabel: 'Save',
    initial: existing,
    settings: {
      host: { label: 'Host', required: true, narrow: true, flag: false },
      port: { label: 'Port', kind: 'number', placeholder: 'Default' },
      from: { label: 'Sender', required: true, narrow: true, placeholder: 'id@example.org' },
      security: { label: 'Encryption', options: ['starttls', 'tls', 'plaintext'] },
      username: { label: 'Username', narrow: true },
      password: {
        label: 'Password',
        kind: 'secret',
        narrow: true,
        hint: existing?.username ? 'Enter it again with every change.' : undefined,
        flag: false,
      },
      ca: caSetting('ca'),
    },
    cli: ({ values, flags }) => cli('iam', 'smtp', 'set', values.host, flags),
    async onSubmit({ values }) {
      if (!existing && (await unlessMissing(aegis.GET('/v1/smtp')))) throw changedMeanwhile();
      if (values.username && !values.password) throw new Error('enter the password of that username');
      return aegis.PUT('/v1/smtp', { headers: ifMatch(existing), body: values });
    },
  });

const sendTestEmail = () =>
  openSettings<Aegis['TestEmail']>({
    title: 'Send a test email',
    submitLabel: 'Send',
    settings: { to: { label: 'Recipient', required: true } },
    cli: ({ values }) => cli('iam', 'smtp', 'test', values.to),
    onSubmit: ({ values }) =>
      aegis.POST('/v1/smtp/test', { body: values }).then(() => toast.success(`Sent an email to ${values.to}`)),
  });

const removeSmtp = () =>
  openConfirm({
    title: 'Remove the SMTP server',
    submitLabel: 'Remove server',
    loses: ['Its settings. Users can no longer reset their own passwords.'],
    cli: cli('iam', 'smtp', 'delete'),
    onSubmit: () => aegis.DELETE('/v1/smtp'),
  });

export function Email() {
  const query = useQuery({
    queryKey: ['smtp'],
    queryFn: async () => (await unlessMissing(unwrap(aegis.GET('/v1/smtp')))) ?? null,
  });
  return (
    <Loaded query={query}>
      {(smtp) => (
        <Card
          title="Email"
          description="For invitations and password resets."
          actions={
            smtp ? (
              <>
                <Button permission={permission} onClick={removeSmtp}>
                  Remove server
                </Button>
                <Button permission={permission} onClick={sendTestEmail}>
                  Send test
                </Button>
                <Button permission={permission} onClick={() => editCurrent(aegis.GET('/v1/smtp'), editSmtp)}>
                  Edit server
                </Button>
              </>
            ) : (
              <Button permission={permission} onClick={() => editSmtp()}>
                Set up email
              </Button>
            )
          }
        >
          {smtp && (
            <Properties
              items={[
                ['Server', [smtp.host, smtp.port].filter(Boolean).join(':')],
                ['Encryption', smtp.security],
                ['Sender', smtp.from],
                ['Username', smtp.username],
              ]}
            />
          )}
        </Card>
      )}
    </Loaded>
  );
}
