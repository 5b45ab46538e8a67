// Taking over the DNSSEC keys of another server, so that the parent zone's DS record stays valid.

function useKeyFiles(required: boolean) {
  const [files, setFiles] = useState<File[]>([]);
  const stems = [...new Set(files.map(({ name }) => name.replace(/\.(key|private)$/, '')))];
  const named = (name: string) => files.find((file) => file.name === name);
  async function read(stem: string): Promise<Dns['ImportedKey']> {
    const dnskey = await named(`${stem}.key`)?.text();
    if (!dnskey) throw new Error(`also choose \`${stem}.key\`, which has the key’s role`);
    return { dnskey, private_key: await named(`${stem}.private`)?.text() };
  }
  return {
    read: () => Promise.all(stems.map(read)),
    flags: flag('key-file', stems.map((stem) => named(`${stem}.private`)?.name ?? `${stem}.key`)),
    field: <Field label="DNSSEC key files" hint="BIND’s .key and .private file of each key.">{(field) => <input type="file" multiple accept=".key,.private" required={required} {...field} onChange={(event) => setFiles([...(event.target.files ?? [])])} />}</Field>,
  };
}

export function ImportKeys({ zone, onClose }: { zone: Zone } & Closable) {
  const keys = useKeyFiles(true);
  return <FormDialog title={`Import keys into ${apexOf(zone)}`} description="They sign at once, so the DS record in the parent zone stays valid." submitLabel="Import keys" onClose={onClose}
    cli={keys.flags.length > 0 ? cli('dns', 'sign', idOf(zone), keys.flags) : undefined}
    onSubmit={async () => dns.POST('/v1/zones/{zone}/dnssec/keys', { params: zoneParams(zone), body: { keys: await keys.read() } })}>{keys.field}</FormDialog>;
}

export function PromoteZone({ zone, onClose }: { zone: Zone } & Closable) {
  const project = useProject();
  const keys = useKeyFiles(false);
  const [unsigned, setUnsigned] = useState(false);
  return <FormDialog title={`Promote ${apexOf(zone)}`} description={`Transfers end, and the project ${project} edits the records from now on. A signed zone needs its keys.`} submitLabel="Promote" onClose={onClose}
    cli={cli('dns', 'zone', 'promote', idOf(zone), keys.flags, flag('unsigned', unsigned), flag('project', project))}
    onSubmit={async () => dns.POST('/v1/zones/{zone}/promote', { params: zoneParams(zone), body: { project, unsigned, keys: await keys.read() } })}>
    {keys.field}
    <Checkbox label="Serve it unsigned" hint="Validating resolvers fail while the parent zone has a DS record." value={unsigned} onChange={setUnsigned} />
  </FormDialog>;
}
