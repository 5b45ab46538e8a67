const ALGORITHMS: Record<string, Dns['DnssecAlgorithm']> = { 8: 'rsasha256', 10: 'rsasha512', 13: 'ecdsap256sha256', 14: 'ecdsap384sha384', 15: 'ed25519' };
const STAGES = { new_signatures: 'Resolvers are learning the new signatures.', new_keys: 'The new keys are published.', old_signatures: 'The old signatures are expiring.' };

/** The third field of a DNSKEY's data. */
export const algorithmOf = (key?: Dns['SigningKey']) => ALGORITHMS[/\d+\s+3\s+(\d+)/.exec(key?.dnskey ?? '')?.[1] ?? ''];
const currentAlgorithm = ({ algorithm_rollover, keys }: Dns['SignedZone']) => algorithm_rollover?.algorithm ?? algorithmOf(keys.find(({ phase }) => phase === 'active'));

const changeAlgorithm = (zone: Zone, signed: Dns['SignedZone']) => openSettings<Dns['SetAlgorithm']>({
  title: 'Change the algorithm', description: 'New keys are created. The rollover waits until you have replaced the DS record in the parent zone.', submitLabel: 'Start rollover', isEdit: true,
  settings: { algorithm: { label: 'Algorithm', options: Object.values(ALGORITHMS), required: true } }, initial: { algorithm: currentAlgorithm(signed) },
  cli: ({ values }) => cli('dns', 'algorithm', idOf(zone), values.algorithm),
  onSubmit: ({ values }) => dns.PUT('/v1/zones/{zone}/dnssec/algorithm', { params: zoneParams(zone), headers: ifMatch(signed), body: values }),
});

const changeDenial = (zone: Zone, signed: Dns['SignedZone']) => openSettings<Dns['Denial']>({
  title: 'Denial of existence', description: 'How the zone proves that a name does not exist.', submitLabel: 'Save', isEdit: true,
  settings: {
    mode: { label: 'Method', options: ['compact', 'nsec', 'nsec3'], required: true, flag: false },
    chain: { label: 'Answer from a precomputed chain', kind: 'checkbox', hint: 'Faster, but lets anyone list the zone’s names or their hashes.' },
    iterations: { label: 'NSEC3 iterations', kind: 'number', placeholder: '0', show: (count) => count || undefined, advanced: true },
    salt: { label: 'NSEC3 salt', placeholder: 'None', narrow: true, advanced: true },
  },
  initial: signed.denial ?? { mode: 'compact' },
  cli: ({ values, flags }) => cli('dns', 'denial', idOf(zone), values.mode, flags),
  onSubmit: ({ values }) => dns.PUT('/v1/zones/{zone}/dnssec/denial', { params: zoneParams(zone), headers: ifMatch(signed), body: values }),
});

export function Signing({ zone, signed }: { zone: Zone; signed: Dns['SignedZone'] }) {
  const rollover = signed.algorithm_rollover;
  const button = (label: string, open: typeof changeDenial) => <Button permission="dns.zone.sign" scope={scopeOf(zone)} onClick={() => editCurrent(dns.GET('/v1/zones/{zone}/dnssec', { params: zoneParams(zone) }), (current) => open(zone, current))}>{label}</Button>;
  return <Card title="Signing" actions={<>{button('Change algorithm', changeAlgorithm)}{button('Change denial', changeDenial)}</>}>
    {rollover && <Notice title={`Rolling over to ${rollover.algorithm}`}><p>{STAGES[rollover.stage]} {rollover.ready_at ? <>Next step: <Time value={rollover.ready_at} />.</> : 'Replace the DS record in the parent zone, then confirm it in the menu of the new KSK.'}</p></Notice>}
    <Properties items={[['Algorithm', currentAlgorithm(signed)], ['Denial of existence', signed.denial?.mode ?? 'compact']]} />
  </Card>;
}
