import { Archive } from 'lucide-react';
import { Button, openDialog, Section } from '../../kit';
import { BackupTable, BackUpDialog } from '../backups/BackupTable';
import type { Vm } from './vm';

export function Backups({ vm: { project, name } }: { vm: Vm }) {
  return (
    <Section
      title="Backups"
      description="Backups are stored in a backup target, and outlive the VM."
      actions={
        <Button
          icon={Archive}
          permission="vmc.vm.backup"
          onClick={() => openDialog((close) => <BackUpDialog project={project} vm={name} onClose={close} />)}
        >
          Back up now
        </Button>
      }
    >
      <BackupTable project={project} vm={name} />
    </Section>
  );
}
