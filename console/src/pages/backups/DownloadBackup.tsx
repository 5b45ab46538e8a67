import { useState } from 'react';
import { serviceUrl } from '../../api/client';
import { FormDialog, SelectField } from '../../kit';
import { cli, flag } from '../../lib/command';
import { downloadFile, type Closable } from '../shared';
import { subjectOf, type Backup } from './forms';

export function DownloadBackup({ project, backup, onClose }: { project: string; backup: Backup } & Closable) {
  const [volume, setVolume] = useState('');
  const { id, target, database } = backup;
  const file = database ? `${database}.backup` : `${volume || backup.vm}.raw`;
  const query = new URLSearchParams({ target, ...(volume && { volume }) }).toString();
  const volumes = backup.disks.filter((disk) => disk.kind === 'volume').map((disk) => disk.name);
  return (
    <FormDialog
      title={`Download backup of ${subjectOf(backup)}`}
      submitLabel="Download"
      onClose={onClose}
      cli={cli(
        'backup',
        'download',
        id,
        file,
        flag('target', target),
        flag('volume', volume),
        flag('project', project),
      )}
      onSubmit={() =>
        Promise.resolve(
          downloadFile(serviceUrl('plasmavmc', `/v1/projects/${project}/backups/${id}/contents?${query}`), file),
        )
      }
    >
      {database ? (
        <p className="muted">
          To restore it, run <code>{cli('db', 'restore', database, file)}</code> on a control-plane node.
        </p>
      ) : (
        <SelectField label="Disk" placeholder="Root disk" options={volumes} value={volume} onChange={setVolume} />
      )}
    </FormDialog>
  );
}
