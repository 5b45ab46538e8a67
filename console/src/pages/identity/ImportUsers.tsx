function Report({ report }: { report: Aegis['ImportReport'] }) {
  const count = (outcome: string) => `${report.users.filter((user) => user.outcome === outcome).length} ${outcome}`;
  return <><Notice title={`Users: ${['created', 'updated', 'unchanged'].map(count).join(', ')}`} /><Warnings items={report.warnings} /></>;
}

export function ImportUsers({ onClose }: Closable) {
  const { values: { file, method }, bind } = useForm({ file: undefined as File | undefined, method: 'link' });
  const [invite, send_email] = [method !== 'none', method === 'email'];
  const send = (dry_run: boolean) => unwrap(aegis.POST('/v1/user-imports', { params: { query: { dry_run, invite, send_email } }, ...fileBody(file) }));
  const preview = useQuery({ queryKey: ['user-import', file?.name, file?.lastModified, method], queryFn: () => send(true), enabled: !!file, refetchInterval: false, gcTime: 0 });
  async function submit() {
    const report = await send(false);
    const links = report.users.flatMap(({ username, invitation_url }) => (invitation_url ? `${username} ${invitation_url}` : []));
    if (links.length > 0) openSecret('Invitations', [['Links', links.join('\n')]], report.warnings.map(sentence).join(' '));
    else openDetails('Imported users', <Report report={report} />);
  }
  return <FormDialog title="Import users" description="You see what would change before anything does." submitLabel="Import" onClose={onClose} disabled={!preview.data} onSubmit={submit}
    cli={cli('iam', 'user', 'import', flag('invite', invite), flag('send-email', send_email), operands(file?.name ?? ''))}>
    <FileField label="CSV file" required hint="With a header row, such as username, name, email, groups." {...bind('file')} />
    <RadioGroup label="Invitations" options={[{ value: 'link', label: 'Show links' }, { value: 'email', label: 'Send links' }, { value: 'none', label: 'None' }]} {...bind('method')} />
    <ErrorNotice error={preview.error} />
    {preview.data && <Report report={preview.data} />}
  </FormDialog>;
}
