import { useQuery } from '@tanstack/react-query';
import { Globe, Plus } from 'lucide-react';
import { dns, type Dns } from '../../api/client';
import { Badge, Button, Table, type Actions } from '../../kit';
import { cli } from '../../lib/command';
import { Mono, listAllOf, openForm, openPrompt, operands } from '../shared';
import { RecordForm, changeRecords } from './RecordForm';
import { idOf, relative, scopeOf, zoneParams, type Zone } from './zone';

const followed = (record: Dns['Record']) => record.vm ?? record.floating_ip;

export function Records({ zone }: { zone: Zone }) {
  const query = useQuery({
    queryKey: ['records', idOf(zone)],
    queryFn: () =>
      listAllOf(
        (query) => dns.GET('/v1/zones/{zone}/records', { params: { ...zoneParams(zone), query } }),
        (body) => body.records,
      ),
    refetchInterval: ({ state }) => ((state.data?.length ?? 0) > 1000 ? false : 10_000),
  });
  const isReadOnly = zone.kind === 'secondary';
  return (
    <Table
      label="records"
      query={query}
      rowKey={(record) => `${relative(record.name, zone)} ${record.type} ${record.data}`}
      empty={{ icon: Globe, title: 'No records' }}
      toolbar={
        !isReadOnly && (
          <Button
            variant="primary"
            icon={Plus}
            permission="dns.record.create"
            scope={scopeOf(zone)}
            onClick={() => openForm(RecordForm, { zone, all: query.data })}
          >
            Add record
          </Button>
        )
      }
      columns={[
        {
          header: 'Name',
          width: '25%',
          value: (record) => relative(record.name, zone),
          cell: (record) => <Mono>{relative(record.name, zone)}</Mono>,
        },
        { header: 'Type', width: '6rem', filter: true, value: (record) => record.type },
        { header: 'TTL', width: '6rem', secondary: true, value: (record) => record.ttl_s },
        {
          header: 'Value',
          value: (record) => record.data,
          cell: (record) => (
            <>
              <Mono>{record.data}</Mono>{' '}
              {followed(record) ? (
                <Badge tone="info">follows {followed(record)}</Badge>
              ) : (
                record.source === 'vm' && <Badge>automatic</Badge>
              )}
            </>
          ),
        },
      ]}
      rowActions={isReadOnly ? undefined : (record) => recordActions(zone, record, query.data ?? [])}
    />
  );
}

function recordActions(zone: Zone, record: Dns['Record'], all: Dns['Record'][]): Actions {
  const { name, type } = record;
  const disabled = record.source === 'vm' && !followed(record) && 'It is published automatically';
  const scope = scopeOf(zone);
  // A record that follows something is deleted as a set, because it may have no address now.
  const data = followed(record) ? undefined : [record.data];
  const edit = () =>
    openForm(RecordForm, { zone, existing: all.filter((one) => one.name === name && one.type === type) });
  const remove = () =>
    openPrompt({
      title: 'Delete record',
      description: 'You can undo this in the zone’s history.',
      children: <Mono>{`${name} ${record.ttl_s} ${type} ${record.data}`}</Mono>,
      submitLabel: 'Delete record',
      danger: true,
      cli: cli('dns', 'record', 'delete', operands(idOf(zone), relative(name, zone), type, ...(data ?? []))),
      onSubmit: () => changeRecords(zone, { action: 'delete', name, type, data }),
    });
  return [
    { label: 'Edit', permission: 'dns.record.create', scope, disabled, run: edit },
    {
      label: 'Delete',
      permission: 'dns.record.delete',
      scope,
      disabled: disabled || (type === 'SOA' && 'A zone needs its SOA'),
      danger: true,
      run: remove,
    },
  ];
}
