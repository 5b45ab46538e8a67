import { useQuery } from '@tanstack/react-query';
import { dns, unwrap, type Dns } from '../../api/client';
import { changedMeanwhile } from '../../api/errors';
import { FieldRow, FormDialog, NumberField, RadioGroup, SelectField, TextArea, TextField, useForm } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { NameSelect, VmSelect, floatingIpsQuery, lines, operands, type Closable } from '../shared';
import { apexOf, idOf, presentation, qualify, relative, zoneParams, type Zone } from './zone';

const EXAMPLES: Record<string, string> = {
  A: '192.0.2.1',
  AAAA: '2001:db8::1',
  CNAME: 'www.example.com.',
  MX: '10 mail.example.com.',
  TXT: 'v=spf1 mx -all',
  NS: 'ns1.example.com.',
  SRV: '10 5 5060 sip.example.com.',
  CAA: '0 issue "letsencrypt.org"',
  PTR: 'host.example.com.',
  HTTPS: '1 . alpn=h2',
  SVCB: '1 service.example.com.',
  DS: 'KEY-TAG ALGORITHM DIGEST-TYPE DIGEST',
  SSHFP: 'ALGORITHM TYPE FINGERPRINT',
  TLSA: 'USAGE SELECTOR MATCHING-TYPE DATA',
};

const SOURCES = [
  { value: 'values', label: 'Fixed' },
  { value: 'vm', label: 'Follow a VM' },
  { value: 'floating-ip', label: 'Follow a floating IP' },
];

export const changeRecords = (zone: Zone, change: Dns['RecordChange']) =>
  dns.POST('/v1/zones/{zone}/changes', { params: zoneParams(zone), body: { changes: [change] } });

/** Adds records, or replaces `existing`, which are all records of one name and type. */
export function RecordForm({
  zone,
  existing = [],
  all = [],
  onClose,
}: { zone: Zone; existing?: Dns['Record'][]; all?: Dns['Record'][] } & Closable) {
  const [first] = existing;
  const { values, bind } = useForm({
    name: first ? relative(first.name, zone) : '',
    type: first?.type ?? 'A',
    ttl: first?.ttl_s,
    data: existing.map((record) => record.data).join('\n'),
    source: first?.vm ? 'vm' : first?.floating_ip ? 'floating-ip' : 'values',
    vm: first?.vm ?? '',
    floatingIp: first?.floating_ip ?? '',
  });
  const { type, ttl } = values;
  const typed = values.name.trim() || '@';
  const name = qualify(typed, zone);
  const canFollow = !!zone.primary && (type === 'A' || type === 'AAAA');
  const source = canFollow ? values.source : 'values';
  const vm = source === 'vm' ? values.vm : undefined;
  const floating_ip = source === 'floating-ip' ? values.floatingIp : undefined;
  const project = zone.project ?? '';
  const floatingIps = useQuery({ ...floatingIpsQuery(project), enabled: source === 'floating-ip' });
  const entered = source === 'values' ? lines(values.data) : [];
  const data = entered.map((line) => presentation(type, line, zone));
  const action = first || source !== 'values' ? 'set' : 'add';
  // A block describes the whole set, of which `add` keeps the present records.
  const kept =
    action === 'add' ? all.filter((record) => record.name === name.toLowerCase() && record.type === type) : existing;
  // The addresses of a VM or floating IP change by themselves, so what they follow is compared instead.
  async function checkFollowed() {
    if (!first?.vm && !first?.floating_ip) return;
    const { records } = await unwrap(
      dns.GET('/v1/zones/{zone}/records', { params: { ...zoneParams(zone), query: { name, type } } }),
    );
    if ((['vm', 'floating_ip', 'ttl_s'] as const).some((key) => records[0]?.[key] !== first[key]))
      throw changedMeanwhile();
  }
  const precondition = action === 'set' &&
    !first?.vm &&
    !first?.floating_ip && { expected: existing.map((record) => record.data), expected_ttl_s: first?.ttl_s };
  return (
    <FormDialog
      title={first ? `Edit ${type} records of ${typed}` : 'Add record'}
      submitLabel={first ? 'Save' : 'Add record'}
      onClose={onClose}
      disabled={source === 'values' && data.length === 0}
      cli={cli(
        'dns',
        'record',
        action,
        flag('ttl', ttl),
        flag('vm', vm),
        flag('floating-ip', floating_ip),
        operands(idOf(zone), typed, type, ...entered),
      )}
      terraform={terraform('hearth_dns_record', `${typed === '@' ? 'apex' : typed}_${type.toLowerCase()}`, {
        zone: idOf(zone),
        name: name.slice(0, -1),
        type,
        ttl: ttl ?? kept[0]?.ttl_s,
        values: [...new Set([...(action === 'add' ? kept.map((record) => record.data) : []), ...data])],
        vm,
        floating_ip,
      })}
      onSubmit={async () => {
        await checkFollowed();
        await changeRecords(zone, {
          action,
          name,
          type,
          ttl_s: ttl,
          ...precondition,
          data: source === 'values' ? data : undefined,
          vm,
          floating_ip,
        });
      }}
    >
      {!first && (
        <TextField
          label="Name"
          placeholder="@"
          hint={typed === '@' ? `Such as www. Leave it empty for ${apexOf(zone)} itself.` : name}
          {...bind('name')}
        />
      )}
      <FieldRow>
        {!first && <SelectField label="Type" options={Object.keys(EXAMPLES)} {...bind('type')} />}
        <NumberField label="TTL" unit="seconds" placeholder={source === 'values' ? '300' : '30'} {...bind('ttl')} />
      </FieldRow>
      {canFollow && <RadioGroup label="Addresses" options={SOURCES} {...bind('source')} />}
      {source === 'values' && (
        <TextArea
          label="Values"
          rows={3}
          required
          placeholder={EXAMPLES[type]}
          hint="One record per line."
          {...bind('data')}
        />
      )}
      {source === 'vm' && (
        <VmSelect project={project} hint="The name has no address while the VM is not running." {...bind('vm')} />
      )}
      {source === 'floating-ip' && <NameSelect label="Floating IP" query={floatingIps} {...bind('floatingIp')} />}
    </FormDialog>
  );
}
