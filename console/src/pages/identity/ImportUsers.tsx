import { useState } from 'react';
import { aegis, fileBody, unwrap, type Aegis } from '../../api/client';
import {
  ActionButton,
  CodeBlock,
  ErrorNotice,
  FileField,
  FormDialog,
  Notice,
  Properties,
  RadioGroup,
  useForm,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { plural } from '../../lib/format';
import { openDetails, operands, ShownOnce, useSettings, type Closable } from '../shared';

function Report({ report }: { report: Aegis['ImportReport'] }) {
  const count = (all: { outcome: string }[]) =>
    ['created', 'updated', 'unchanged']
      .map((outcome) => `${all.filter((one) => one.outcome === outcome).length} ${outcome}`)
      .join(', ');
  const notes = [...report.warnings, ...(report.skipped ?? []).map((what) => `skipped: ${what}`)];
  return (
    <>
      <Properties
        items={[
          ['Users', count(report.users)],
          !!report.groups?.length && ['Groups', count(report.groups)],
          !!report.client_scopes?.length && ['Client scopes', count(report.client_scopes)],
          !!report.issuer && ['Issuer', report.issuer],
          !!report.clients?.length && ['OAuth clients', count(report.clients)],
        ]}
      />
      {notes.length > 0 && (
        <>
          <Notice tone="warning" title={plural(notes.length, 'warning')} />
          <CodeBlock text={notes.join('\n')} />
        </>
      )}
    </>
  );
}

export function ImportUsers({ onClose }: Closable) {
  const {
    values: { file, method },
    bind,
  } = useForm({ file: undefined as File | undefined, method: 'link' });
  const [invite, send_email] = [method !== 'none', method === 'email'];
  const more = useSettings<{ realm?: string; encoding?: string; ignore_columns?: string }>({
    realm: { label: 'Realm', placeholder: 'The only one', narrow: true, advanced: true },
    encoding: { label: 'Encoding', placeholder: 'Detected', narrow: true, advanced: true },
    ignore_columns: {
      label: 'Ignore columns',
      hint: 'Headers, separated by commas.',
      flag: (headers) => flag('ignore-column', headers.split(',')),
      advanced: true,
    },
  });
  const send = (dry_run: boolean) =>
    unwrap(
      aegis.POST('/v1/user-imports', {
        params: { query: { dry_run, invite, send_email, ...more.values } },
        ...fileBody(file),
      }),
    );
  // Not a query, which would upload the file again at every key press and refresh.
  const [checked, setChecked] = useState<{
    file?: File;
    options: string;
    report?: Aegis['ImportReport'];
    error?: unknown;
  }>();
  const options = JSON.stringify([method, more.values]);
  const preview = checked?.file === file && checked?.options === options ? checked : undefined;
  const check = () =>
    send(true).then(
      (report) => setChecked({ file, options, report }),
      (error: unknown) => setChecked({ file, options, error }),
    );
  async function submit() {
    const report = await send(false);
    const links = report.users.flatMap(({ username, invitation_url }) =>
      invitation_url ? `${username} ${invitation_url}` : [],
    );
    openDetails(
      'Imported users',
      <>
        {links.length > 0 && (
          <>
            <ShownOnce note="Each invitation link works once." />
            <CodeBlock text={links.join('\n')} />
          </>
        )}
        <Report report={report} />
      </>,
    );
  }
  return (
    <FormDialog
      title="Import users"
      description="Creates users, and updates those that exist."
      submitLabel="Import"
      onClose={onClose}
      onSubmit={submit}
      cli={cli(
        'iam',
        'user',
        'import',
        flag('invite', invite),
        flag('send-email', send_email),
        more.flags,
        operands(file?.name ?? ''),
      )}
    >
      <FileField
        label="File"
        required
        hint="A Keycloak realm export, or CSV with a header row such as username, name, email, groups."
        {...bind('file')}
      />
      <RadioGroup
        label="Invitations"
        options={[
          { value: 'link', label: 'Show links' },
          { value: 'email', label: 'Send links' },
          { value: 'none', label: 'None' },
        ]}
        {...bind('method')}
      />
      {more.fields}
      <div>
        <ActionButton small action={{ label: 'Preview the changes', disabled: !file && 'Choose a file', run: check }} />
      </div>
      <ErrorNotice error={preview?.error} />
      {preview?.report && <Report report={preview.report} />}
    </FormDialog>
  );
}
