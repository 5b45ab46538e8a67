import { KeyRound, Plus } from 'lucide-react';
import { useState } from 'react';
import { db, unwrap, type Db } from '../../api/client';
import { Badge, Button, SelectField, Table, TextField, useSearchParam, type Actions } from '../../kit';
import { cli, flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { TextButton, downloadFile, openConfirm, openForm, operands, usePaged } from '../shared';
import { HEX_PATTERN, decode, encode, fromBase64, toHex, type Bytes, type Encoding } from './bytes';
import { EditKey, ENCODINGS, KeyForm, keyParams, type Keyspace } from './KeyForm';

const PAGE_SIZE = 100;
const PREVIEW_LENGTH = 80;

interface Entry {
  key: Bytes;
  value: Bytes;
  /** The key as it is shown. */
  label: ReturnType<typeof decode>;
  preview: ReturnType<typeof decode>;
}

function entryOf(hex: string, base64: string): Entry {
  const [key, value] = [encode(hex, 'hex') ?? new Uint8Array(), fromBase64(base64)];
  const { text, encoding } = decode(value, { multiline: true });
  return {
    key,
    value,
    label: decode(key),
    preview: { encoding, text: text.length > PREVIEW_LENGTH ? `${text.slice(0, PREVIEW_LENGTH)}…` : text },
  };
}

const HexMark = ({ encoding }: { encoding: Encoding }) => encoding === 'hex' && <Badge>hex</Badge>;

export function KeyBrowser({ database }: { database: Db['DatabaseView'] }) {
  const [modeParam, setMode] = useSearchParam('mode');
  const [draft, setDraft] = useState({ text: '', encoding: 'text' as Encoding });
  const [prefix, setPrefix] = useState('');
  const space: Keyspace = { name: database.name, mode: modeParam === 'txn' ? 'txn' : 'raw' };
  const scope = database.project ? `project/${database.project}` : 'root';
  // Hexadecimal is the only encoding in which every key can be listed.
  const { query, more } = usePaged(['keys', space, prefix], async (page_token) => {
    const params = {
      path: { name: space.name },
      query: { mode: space.mode, encoding: 'hex', values: true, limit: PAGE_SIZE, prefix, page_token },
    } as const;
    const page = await unwrap(db.GET('/v1/databases/{name}/keys', { params }));
    return { ...page, items: page.keys.map((key, index) => entryOf(key, page.values?.[index] ?? '')) };
  });
  return (
    <>
      <form
        className="filter-bar"
        role="search"
        onSubmit={(event) => {
          event.preventDefault();
          setPrefix(toHex(encode(draft.text, draft.encoding) ?? new Uint8Array()));
        }}
      >
        <TextField
          label="Key prefix"
          type="search"
          pattern={draft.encoding === 'hex' ? HEX_PATTERN : undefined}
          value={draft.text}
          onChange={(text) => setDraft({ ...draft, text })}
        />
        <SelectField
          label="Prefix encoding"
          options={ENCODINGS}
          value={draft.encoding}
          onChange={(encoding) => setDraft({ ...draft, encoding })}
        />
        <SelectField
          label="Key space"
          options={[
            { value: 'raw', label: 'Raw' },
            { value: 'txn', label: 'Transactional' },
          ]}
          value={space.mode}
          onChange={setMode}
        />
        <Button type="submit">Scan</Button>
        <Button
          variant="primary"
          icon={Plus}
          permission="db.key.write"
          scope={scope}
          onClick={() => openForm(KeyForm, { space })}
        >
          Add key
        </Button>
      </form>
      <Table
        label="keys"
        query={query}
        searchable={false}
        rowKey={({ label }) => (label.encoding === 'hex' ? `hex ${label.text}` : `key ${label.text}`)}
        empty={{
          icon: KeyRound,
          title: prefix ? 'No keys have this prefix' : 'No keys',
          description: 'Raw and transactional keys are separate.',
        }}
        columns={[
          {
            header: 'Key',
            width: '40%',
            cell: ({ key, label }) => (
              <>
                <TextButton onClick={() => openForm(EditKey, { space, keyBytes: key })}>
                  <span className="mono wrap">{label.text}</span>
                </TextButton>{' '}
                <HexMark encoding={label.encoding} />
              </>
            ),
          },
          {
            header: 'Value',
            secondary: true,
            cell: ({ preview }) => (
              <>
                <span className="mono wrap">{preview.text}</span> <HexMark encoding={preview.encoding} />
              </>
            ),
          },
          { header: 'Size', width: '6rem', align: 'right', cell: ({ value }) => formatBytes(value.length) },
        ]}
        rowActions={(entry) => keyActions(space, scope, entry)}
      />
      {more}
    </>
  );
}

function keyActions(space: Keyspace, scope: string, { key, value, label }: Entry): Actions {
  const remove = () =>
    openConfirm({
      title: 'Delete key',
      submitLabel: 'Delete key',
      loses: [`The key ${label.text} and its value (${formatBytes(value.length)})`],
      cli: cli(
        'db',
        'delete-key',
        flag('mode', space.mode),
        flag('hex', label.encoding === 'hex'),
        operands(space.name, label.text),
      ),
      onSubmit: () => db.DELETE('/v1/databases/{name}/keys/{key}', { params: keyParams(space, key) }),
    });
  return [
    { label: 'Edit', permission: 'db.key.write', scope, run: () => openForm(EditKey, { space, keyBytes: key }) },
    { label: 'Download value', run: () => downloadFile(new Blob([value]), 'value.bin') },
    { label: 'Delete', permission: 'db.key.write', scope, danger: true, separated: true, run: remove },
  ];
}
