import { useQuery } from '@tanstack/react-query';
import { db } from '../../api/client';
import { isKind } from '../../api/errors';
import {
  Dialog,
  FieldRow,
  FormDialog,
  Loaded,
  NumberField,
  SelectField,
  TextArea,
  TextField,
  useForm,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { operands, type Closable } from '../shared';
import { HEX_PATTERN, decode, encode, toHex, toText, type Bytes, type Encoding } from './bytes';

export interface Keyspace {
  name: string;
  mode: 'raw' | 'txn';
}

interface Stored {
  key: Bytes;
  value: Bytes;
  etag: string;
}

export const ENCODINGS = [
  { value: 'text', label: 'Text' },
  { value: 'hex', label: 'Hexadecimal' },
] as const;

const MAX_INLINE_BYTES = 256;

export const keyParams = ({ name, mode }: Keyspace, key: Bytes, ttl_s?: number) => ({
  path: { name, key: toHex(key) },
  query: { mode, encoding: 'hex', ttl_s } as const,
});

/** Reads a key again before editing it, so that saving cannot overwrite a change that was not seen. */
export function EditKey({ space, keyBytes: key, onClose }: { space: Keyspace; keyBytes: Bytes } & Closable) {
  const query = useQuery({
    queryKey: ['key', space, toHex(key)],
    async queryFn(): Promise<Stored> {
      const { data, response } = await db.GET('/v1/databases/{name}/keys/{key}', {
        params: keyParams(space, key),
        parseAs: 'arrayBuffer',
      });
      return { key, value: new Uint8Array(data ?? new ArrayBuffer(0)), etag: response.headers.get('ETag') ?? '' };
    },
    staleTime: 'static',
    refetchInterval: false,
    gcTime: 0,
  });
  if (query.data) return <KeyForm space={space} existing={query.data} onClose={onClose} />;
  return (
    <Dialog title="Edit key" wide onClose={onClose}>
      <div className="dialog-body">
        <Loaded query={query}>{() => null}</Loaded>
      </div>
    </Dialog>
  );
}

function putCommand({ name, mode }: Keyspace, key: Bytes, value: Bytes, ttl?: number): string {
  const isInline = value.length > 0 && value.length <= MAX_INLINE_BYTES;
  const shown = isInline ? [key, value] : [key];
  const isHex = shown.some((bytes) => toText(bytes) === undefined);
  const args = shown.map((bytes) => (isHex ? toHex(bytes) : (toText(bytes) ?? '')));
  const command = cli(
    'db',
    'put',
    flag('mode', mode),
    flag('hex', isHex),
    flag('ttl', ttl && `${ttl}s`),
    operands(name, ...args),
  );
  return isInline ? command : `${command} < ${value.length > 0 ? 'value.bin' : '/dev/null'}`;
}

export function KeyForm({ space, existing, onClose }: { space: Keyspace; existing?: Stored } & Closable) {
  const { values, set, bind } = useForm(() => {
    const [key, value] = [
      decode(existing?.key ?? new Uint8Array()),
      decode(existing?.value ?? new Uint8Array(), { multiline: true }),
    ];
    return {
      key: key.text,
      keyEncoding: key.encoding,
      value: value.text,
      valueEncoding: value.encoding,
      ttl: undefined as number | undefined,
    };
  });
  const { keyEncoding, valueEncoding } = values;
  const [key, value, ttl] = [
    encode(values.key, keyEncoding),
    encode(values.value, valueEncoding),
    values.ttl || undefined,
  ];
  const asText = value && toText(value, { multiline: true });
  const showValueAs = (encoding: Encoding) =>
    set({ valueEncoding: encoding, value: value ? (encoding === 'hex' ? toHex(value) : asText) : values.value });
  async function save() {
    if (!key || !value) return;
    try {
      await db.PUT('/v1/databases/{name}/keys/{key}', {
        params: keyParams(space, key, ttl),
        headers: {
          'Content-Type': 'application/octet-stream',
          ...(existing ? { 'If-Match': existing.etag } : { 'If-None-Match': '*' }),
        },
        body: '',
        bodySerializer: () => value,
      });
    } catch (error) {
      if (!isKind(error, 'failed_precondition')) throw error;
      throw new Error(
        existing
          ? 'the value has changed since you opened it; close this dialog and open the key again'
          : 'this key already exists',
        { cause: error },
      );
    }
  }
  return (
    <FormDialog
      title={existing ? 'Edit key' : 'Add key'}
      submitLabel={existing ? 'Save' : 'Add key'}
      wide
      disabled={!value}
      onClose={onClose}
      cli={key && value && putCommand(space, key, value, ttl)}
      onSubmit={save}
    >
      <FieldRow>
        <TextField
          label="Key"
          className="mono"
          required
          readOnly={!!existing}
          pattern={keyEncoding === 'hex' ? HEX_PATTERN : undefined}
          {...bind('key')}
        />
        <SelectField label="Key encoding" disabled={!!existing} options={ENCODINGS} {...bind('keyEncoding')} />
      </FieldRow>
      <TextArea
        label="Value"
        className="mono"
        rows={8}
        hint={!value && 'Enter pairs of hexadecimal digits.'}
        {...bind('value')}
      />
      <FieldRow>
        <SelectField
          label="Value encoding"
          options={ENCODINGS.map((option) => ({
            ...option,
            disabled: option.value === 'text' && valueEncoding === 'hex' && !!value && asText === undefined,
          }))}
          value={valueEncoding}
          onChange={showValueAs}
        />
        {space.mode === 'raw' && (
          <NumberField
            label="Expires after"
            unit="seconds"
            placeholder="Never"
            hint={existing && 'Saving replaces any earlier expiry.'}
            {...bind('ttl')}
          />
        )}
      </FieldRow>
    </FormDialog>
  );
}
