import { useQuery } from '@tanstack/react-query';
import { useState } from 'react';
import { dns, unwrap, type Dns } from '../../api/client';
import { ErrorNotice, FileField, FormDialog, Loading, Notice, toast } from '../../kit';
import { cli } from '../../lib/command';
import { plural } from '../../lib/format';
import { Diff, Warnings, operands, type Closable } from '../shared';
import { apexOf, idOf, zoneParams, type Zone } from './zone';

const summary = ({ added, changed, removed }: Dns['ZoneImport']) =>
  `${plural(added, 'name')} added, ${changed} changed, ${removed} removed`;

const noteText = (what: string) => (note: Dns['ImportNote']) =>
  `${plural(note.count, 'line')} ${what}, first line ${note.lines[0]}: ${note.reason}`;

/** Replaces a zone's records with those of a file, after showing what would change. */
export function ImportZone({ zone, onClose }: { zone: Zone } & Closable) {
  const [file, setFile] = useState<File>();
  const send = async (dry_run: boolean) => {
    const body = { file: (await file?.text()) ?? '', dry_run };
    return unwrap(dns.POST('/v1/zones/{zone}/import', { params: zoneParams(zone), body }));
  };
  const {
    data: preview,
    error,
    isLoading,
  } = useQuery({
    queryKey: ['zone-import', idOf(zone), file?.name, file?.lastModified, file?.size],
    queryFn: () => send(true),
    enabled: !!file,
    refetchInterval: false,
    gcTime: 0,
  });
  return (
    <FormDialog
      title={`Import into ${apexOf(zone)}`}
      description="The file replaces the zone’s records. Names that it lacks are deleted."
      submitLabel="Import"
      wide
      danger={!!preview && preview.removed + preview.changed > 0}
      disabled={!preview || !!error}
      onClose={onClose}
      cli={cli('dns', 'zone', 'import', operands(idOf(zone), file?.name ?? ''))}
      onSubmit={async () => toast.success(`Imported into ${apexOf(zone)}`, summary(await send(false)))}
    >
      <FileField label="Zone file" required hint="In BIND’s format (RFC 1035), encoded as UTF-8." onChange={setFile} />
      {isLoading && <Loading />}
      <ErrorNotice error={error} />
      {preview && (
        <>
          <Notice tone={preview.removed > 0 ? 'warning' : 'info'} title={`Preview: ${summary(preview)}`} />
          <Warnings
            items={[...preview.skipped.map(noteText('skipped')), ...preview.warnings.map(noteText('with a warning'))]}
          />
          <Diff lines={preview.diff} />
          {preview.diff_omitted > 0 && <p className="muted">And {plural(preview.diff_omitted, 'more line')}.</p>}
        </>
      )}
    </FormDialog>
  );
}
