import { dns, type Dns } from '../../api/client';
import { Checkbox, FieldRow, FormDialog, NumberField, SelectField, TextArea, TextField, useForm } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { VmSelect, lines, operands, type Closable } from '../shared';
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

export const changeRecords = (zone: Zone, change: Dns['RecordChange']) => dns.POST('/v1/zones/{zone}/changes', { params: zoneParams(zone), body: { changes: [change] } });

/** Adds records, or replaces `existing`, which are all records of one name and type. */
export function RecordForm({ zone, existing = [], onClose }: { zone: Zone; existing?: Dns['Record'][] } & Closable) {
  const [first] = existing;
  const { values, bind } = useForm({
    name: first ? relative(first.name, zone) : '',
    type: first?.type ?? 'A',
    ttl: first?.ttl_s,
    data: existing.map((record) => record.data).join('\n'),
    follow: !!first?.vm,
    vm: first?.vm ?? '',
  });
  const { type, ttl } = values;
  const typed = values.name.trim() || '@';
  const name = qualify(typed, zone);
  const canFollow = !!zone.primary && (type === 'A' || type === 'AAAA');
  const vm = canFollow && values.follow ? values.vm : undefined;
  const entered = vm === undefined ? lines(values.data) : [];
  const data = entered.map((line) => presentation(type, line, zone));
  const action = first || vm !== undefined ? 'set' : 'add';
  return (
    <FormDialog
      title={first ? `Edit ${type} records of ${typed}` : 'Add record'}
      submitLabel={first ? 'Save' : 'Add record'}
      onClose={onClose}
      disabled={vm === undefined && data.length === 0}
      cli={cli('dns', 'record', action, flag('ttl', ttl), flag('vm', vm), operands(idOf(zone), typed, type, ...entered))}
      terraform={terraform('hearth_dns_record', `${typed === '@' ? 'apex' : typed}_${type.toLowerCase()}`, { zone: idOf(zone), name: name.slice(0, -1), type, ttl, values: data, vm })}
      onSubmit={() => changeRecords(zone, { action, name, type, ttl_s: ttl, data, vm })}
    >
      {!first && <TextField label="Name" placeholder="@" hint={typed === '@' ? `Such as www. Leave it empty for ${apexOf(zone)} itself.` : name} {...bind('name')} />}
      <FieldRow>
        {!first && <SelectField label="Type" options={Object.keys(EXAMPLES)} {...bind('type')} />}
        <NumberField label="TTL" unit="seconds" placeholder={vm === undefined ? '300' : '30'} {...bind('ttl')} />
      </FieldRow>
      {canFollow && <Checkbox label="Follow a VM" hint="Keep the A and AAAA records equal to a VM’s addresses." {...bind('follow')} />}
      {vm === undefined ? <TextArea label="Values" rows={3} required placeholder={EXAMPLES[type]} hint="One record per line." {...bind('data')} /> : <VmSelect project={zone.project ?? ''} {...bind('vm')} />}
    </FormDialog>
  );
}
