import { useQuery } from '@tanstack/react-query';
import { Plus } from 'lucide-react';
import { Button, LinkButton, Notice, Page, Tabs, useProject } from '../../kit';
import { openForm, targetsQuery } from '../shared';
import { BackUpDialog, BackupTable } from './BackupTable';
import { ScheduleForm } from './ScheduleForm';
import { Schedules } from './Schedules';

export function Backups() {
  const project = useProject();
  const hasNoTarget = useQuery(targetsQuery(project)).data?.length === 0;
  return (
    <Page
      title="Backups"
      description="Encrypted, deduplicated copies of VMs with their volumes."
      actions={
        <>
          <Button permission="vmc.backupschedule.set" onClick={() => openForm(ScheduleForm, { project })}>
            Create schedule
          </Button>
          <Button
            variant="primary"
            icon={Plus}
            permission="vmc.vm.backup"
            onClick={() => openForm(BackUpDialog, { project })}
          >
            Back up a VM
          </Button>
        </>
      }
    >
      {hasNoTarget && <NoTarget />}
      <Tabs
        tabs={[
          { id: 'backups', label: 'Backups', content: <BackupTable project={project} /> },
          { id: 'schedules', label: 'Schedules', content: <Schedules project={project} /> },
        ]}
      />
    </Page>
  );
}

export function NoTarget() {
  return (
    <Notice
      title="No backup target is available"
      action={
        <LinkButton small to="/backup-targets" permission="vmc.backuptarget.set" scope="root">
          Set one up
        </LinkButton>
      }
    >
      <p>Backups are stored in a directory or an S3 bucket that a cluster administrator adds.</p>
    </Notice>
  );
}
