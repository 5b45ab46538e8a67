import { Plus, Server, Upload } from 'lucide-react';
import { Button, Labels, Link, LinkButton, Page, Table, Time, useProject, type Column } from '../../kit';
import { formatBytes } from '../../lib/format';
import { openForm } from '../shared';
import { bulkActions } from './bulkActions';
import { ImportDialog } from './ImportDialog';
import { useLiveVms } from './useLiveVms';
import { useVmActions } from './useVmActions';
import { vmPage, type Vm } from './vm';
import { stateName, VmState } from './VmState';

const COLUMNS: Column<Vm>[] = [
  { header: 'Name', width: '15%', value: (vm) => vm.name, cell: (vm) => <Link to={vmPage(vm)}>{vm.name}</Link> },
  { header: 'State', filter: true, value: stateName, cell: (vm) => <VmState vm={vm} /> },
  {
    header: 'Address',
    secondary: true,
    value: (vm) => vm.address,
    cell: (vm) => vm.address && <span className="mono">{vm.address}</span>,
  },
  { header: 'vCPUs', secondary: true, align: 'right', value: (vm) => vm.vcpus },
  {
    header: 'Memory',
    secondary: true,
    align: 'right',
    value: (vm) => vm.memory_bytes,
    cell: (vm) => formatBytes(vm.memory_bytes),
  },
  { header: 'Image', secondary: true, filter: true, value: (vm) => vm.image },
  { header: 'Node', secondary: true, filter: true, value: (vm) => vm.node },
  {
    header: 'Labels',
    secondary: true,
    value: (vm) =>
      Object.entries(vm.labels ?? {})
        .map((pair) => pair.join('='))
        .join(' '),
    cell: (vm) => <Labels labels={vm.labels} />,
  },
  { header: 'Created', secondary: true, value: (vm) => vm.created_at, cell: (vm) => <Time value={vm.created_at} /> },
];

export function VmList() {
  const project = useProject();
  const actionsOf = useVmActions();
  return (
    <Page
      title="Virtual machines"
      actions={
        <>
          <Button icon={Upload} permission="vmc.vm.create" onClick={() => openForm(ImportDialog, { project })}>
            Import VM
          </Button>
          <LinkButton to={`/projects/${project}/new-vm`} variant="primary" icon={Plus} permission="vmc.vm.create">
            Create VM
          </LinkButton>
        </>
      }
    >
      <Table
        label="VMs"
        query={useLiveVms(project)}
        columns={COLUMNS}
        rowKey={(vm) => vm.name}
        rowActions={(vm) => Object.values(actionsOf(vm)).flat()}
        bulkActions={bulkActions}
        empty={{
          icon: Server,
          title: 'No VMs yet',
          description: 'Create one from an image. It gets an address and a DNS name.',
        }}
      />
    </Page>
  );
}
