export function CheckAccess({ scope: on }: { scope: string }) {
  const { values: { action, subject }, bind } = useForm({ action: '', subject: '' });
  const [result, setResult] = useState<[string, ReactNode][]>();
  const subjectName = useSubjectName();
  const known = [...new Set(useQuery(rolesQuery).data?.flatMap((role) => role.actions))].sort();
  const { busy, error, submit } = useSubmit(async () => {
    setResult(undefined);
    if (!subject) {
      const { items } = await unwrap(aegis.POST('/v1/search/who', { body: { action, on } }));
      return setResult([['Permission', action], ['Allowed to', <Chips items={items.map(subjectName)} />]]);
    }
    const { allowed, because, overruled } = await unwrap(aegis.POST('/v1/check', { body: { action, on, subject } }));
    setResult([
      ['Permission', `${action} of ${subjectName(subject)}`],
      ['Decision', <Badge tone={allowed ? 'success' : 'danger'}>{allowed ? 'allowed' : 'denied'}</Badge>],
      ['Because of', because.length > 0 ? <Chips items={because} /> : 'No role has it'],
      ['Overruled', <Chips items={overruled} />],
    ]);
  });
  return <>
    <Card><form className="stack" onSubmit={submit}>
      <FieldRow>
        <SuggestField label="Permission" required placeholder="vmc.vm.delete" suggestions={known} {...bind('action')} />
        <TextField label="Subject" placeholder="user/ada" hint="Leave it empty to list all who have the permission." {...bind('subject')} />
      </FieldRow>
      <div><Button type="submit" variant="primary" busy={busy}>Check</Button></div>
      <Equivalent cli={cli('iam', subject ? 'explain' : 'who-can', action, flag('subject', subject), flag('on', on))} />
    </form></Card>
    <ErrorNotice error={error} />
    <div role="status">{result && <Card><Properties items={result} /></Card>}</div>
  </>;
}
