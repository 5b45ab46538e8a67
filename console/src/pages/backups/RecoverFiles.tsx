// The API has no operation for single files, because the cluster must not parse a guest's file systems.
import { Button, Checkbox, CodeBlock, DocsLink, Section, TextField, useForm } from '../../kit';
import { cli, flag } from '../../lib/command';
import { openForm } from '../shared';
import { RestoreBackup, type Backup } from './forms';

export function RecoverFiles({ project, backup }: { project: string; backup: Backup }) {
  const { values, bind } = useForm({ path: '/etc/hosts', tar: false });
  const segments = values.path.split('/').filter(Boolean);
  const path = `/${segments.join('/')}`;
  const directory = values.tar ? path : `/${segments.slice(0, -1).join('/')}`;
  const file = `./${segments.at(-1) ?? backup.vm}${values.tar ? '.tar' : ''}`;
  const source = [flag('target', backup.target), flag('project', project)];
  return (
    <>
      <Section title="In the browser" description="This needs room for a copy of the VM.">
        <ol>
          <li>Restore the backup as a new VM, without starting it.</li>
          <li>On that VM’s page, choose Rescue, with an image that has the guest agent.</li>
          <li>
            Under Guest actions, run a command such as <code>mkdir -p /mnt; mount -r /dev/vdb1 /mnt</code>, and download
            the files. The root disk is the last <code>vd</code> disk in <code>/proc/partitions</code>.
          </li>
          <li>Delete the copy and its volumes.</li>
        </ol>
        <div>
          <Button onClick={() => openForm(RestoreBackup, { project, backup })}>Restore a copy</Button>
        </div>
      </Section>
      <Section
        title="With the CLI"
        description={
          <>
            This reads only the files that you ask for. It needs{' '}
            <DocsLink page="guides/backups#single-files-and-disks">Linux and guestfish</DocsLink>.
          </>
        }
      >
        <TextField label="Path in the guest" {...bind('path')} />
        <Checkbox label="It is a directory" {...bind('tar')} />
        <CodeBlock text={cli('backup', 'files', backup.id, directory, source)} />
        <CodeBlock
          text={cli('backup', 'download', backup.id, file, flag('path', path), flag('tar', values.tar), source)}
        />
      </Section>
    </>
  );
}
