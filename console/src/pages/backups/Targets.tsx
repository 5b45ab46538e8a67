import { useQuery } from '@tanstack/react-query';
import { Plus, Vault } from 'lucide-react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import { Button, Page, Table, Time, toast, type Actions } from '../../kit';
import { cli } from '../../lib/command';
import { formatBytes, plural } from '../../lib/format';
import { Chips, Mono, StateBadge, Warnings, openConfirm, openForm, targetsQuery } from '../shared';
import { CreateTarget, EditTarget } from './targetForms';

export function Targets() {
  const query = useQuery(targetsQuery());
  return (
    <Page
      title="Backup targets"
      description="Where backups of VMs and of the cluster are stored."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.backuptarget.set"
          onClick={() => openForm(CreateTarget, {})}
        >
          Add target
        </Button>
      }
    >
      <Warnings
        items={query.data?.map(
          ({ name, last_gc }) => last_gc?.error && `garbage collection on \`${name}\` failed: ${last_gc.error}`,
        )}
      />
      <Table
        label="targets"
        query={query}
        rowKey={(target) => target.name}
        empty={{
          icon: Vault,
          title: 'No backup targets',
          description: 'Add an S3 bucket, or a directory that all control-plane nodes share.',
        }}
        columns={[
          { header: 'Name', value: (target) => target.name },
          { header: 'Location', value: (target) => target.location, cell: (target) => <Mono>{target.location}</Mono> },
          {
            header: 'Projects',
            secondary: true,
            cell: (target) => (target.all_projects ? 'All' : <Chips items={target.projects} />),
          },
          {
            header: 'Garbage collection',
            secondary: true,
            cell: ({ gc_pending, last_gc }) =>
              gc_pending ? (
                <StateBadge state="running" busy />
              ) : (
                last_gc && (
                  <>
                    {formatBytes(last_gc.freed_bytes)} freed <Time value={last_gc.ended_at} />
                  </>
                )
              ),
          },
        ]}
        rowActions={targetActions}
      />
    </Page>
  );
}

function targetActions(target: Vmc['BackupTarget']): Actions {
  const { name } = target;
  const params = { path: { target: name } };
  const permission = 'vmc.backuptarget.set';
  async function check() {
    const { backups, unchecked_servers: silent } = await unwrap(
      vmc.POST('/v1/backup-targets/{target}/check', { params }),
    );
    toast.success(
      `${name} is usable`,
      `It holds ${plural(backups, 'backup')}.${silent.length > 0 ? ` Not checked from ${silent.join(', ')}.` : ''}`,
    );
  }
  const remove = () =>
    openConfirm({
      title: `Delete target ${name}`,
      description: `The backups stay in ${target.location ?? 'its storage'}.`,
      submitLabel: 'Delete target',
      loses: [
        'The stored passphrase and credentials. Without your own copy of the passphrase, the backups can never be read again.',
      ],
      typeToConfirm: name,
      cli: cli('backup', 'target', 'delete', name),
      onSubmit: () => vmc.DELETE('/v1/backup-targets/{target}', { params }),
    });
  return [
    { label: 'Edit', permission, run: () => editCurrent(vmc.GET('/v1/backup-targets/{target}', { params }), (current) => openForm(EditTarget, { target: current })) },
    { label: 'Check', permission, run: check },
    {
      label: 'Collect garbage',
      permission,
      run: () =>
        vmc
          .POST('/v1/backup-targets/{target}/gc', { params })
          .then(() => toast.success(`Started garbage collection on ${name}`)),
    },
    { label: 'Delete', permission: 'vmc.backuptarget.delete', danger: true, separated: true, run: remove },
  ];
}
