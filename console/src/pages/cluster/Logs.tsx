const bundle = { label: 'Download support bundle', icon: Download, run: async () => downloadFile(await unwrap(monitor.GET('/v1/monitoring/support-bundle', { parseAs: 'blob' })), 'hearth-support.tar.gz') };

export function Logs() {
  const { values, bind } = useForm({ contains: '', node: '', process: '', lines: '200' });
  const [filters, setFilters] = useState(values);
  const given = { contains: filters.contains || undefined, node: filters.node || undefined, process: filters.process || undefined, lines: Number(filters.lines) };
  const query = useQuery({ queryKey: ['logs', given], queryFn: () => unwrap(monitor.GET('/v1/monitoring/logs', { params: { query: given } })) });
  return <Page title="Logs" description="What Hearth’s processes on all machines have logged, newest first." actions={<ActionButton action={bundle} />}>
    <form className="filter-bar" role="search" onSubmit={(event) => { event.preventDefault(); setFilters(values); }}>
      <TextField label="Text" type="search" placeholder="ERROR, or a request ID" {...bind('contains')} />
      <TextField label="Node" placeholder="All" {...bind('node')} />
      <SuggestField label="Process" placeholder="All" suggestions={[...new Set(query.data?.entries.map((entry) => entry.process))]} {...bind('process')} />
      <SelectField label="Lines" options={['200', '2000']} {...bind('lines')} />
      <Button type="submit">Search</Button>
    </form>
    <Loaded query={query}>{({ entries, errors }) => <>
      <Warnings items={errors} />
      <Card>{entries.length === 0 ? <EmptyState icon={FileText} title="No lines match" /> : <div className="log">
        {entries.toReversed().map(({ time, node, process, message }, index) => <pre key={index}><span className="muted">{time && new Date(time).toLocaleString()} {node} {process}</span> <span className={/^\s*ERROR/.test(message) ? 'danger-text' : undefined}>{message}</span></pre>)}
      </div>}</Card>
    </>}</Loaded>
  </Page>;
}
