import { useQuery } from '@tanstack/react-query';
import { Plus, Server, Upload } from 'lucide-react';
import { allVmsQuery, whoamiQuery } from '../../api/queries';
import { Button, LABELS_COLUMN, Link, LinkButton, None, Page, Table, useProject, type Column } from '../../kit';
import { formatBytes } from '../../lib/format';
import { openForm, USAGE_COLUMNS } from '../shared';
import { bulkActions } from './bulkActions';
import { ImportDialog } from './ImportDialog';
import { useLiveVms } from './useLiveVms';
import { useVmActions } from './useVmActions';
import { addressesOf, vmPage, type Vm } from './vm';
import { stateName, VmState } from './VmState';

/** One line, as the rows of a long table must be. */
function Addresses({ vm }: { vm: Vm }) {
  const [first, ...others] = addressesOf(vm);
  if (!first) return <None />;
  return (
    <span className="mono" title={others.join(', ')}>
      {first}
      {others.length > 0 && <span className="muted">&nbsp;+{others.length}</span>}
    </span>
  );
}

const withSize = (column: Column<Vm>, size: (vm: Vm) => string | number): Column<Vm> => ({
  ...column,
  cell: (vm) => (
    <span className="nowrap">
      {column.cell?.(vm) || <None />} <span className="muted">of {size(vm)}</span>
    </span>
  ),
});

const COLUMNS: Column<Vm>[] = [
  { header: 'Name', width: '15%', value: (vm) => vm.name, cell: (vm) => <Link to={vmPage(vm)}>{vm.name}</Link> },
  { header: 'State', filter: true, value: stateName, cell: (vm) => <VmState vm={vm} /> },
  {
    header: 'Address',
    secondary: true,
    value: (vm) => addressesOf(vm).join(' '),
    cell: (vm) => <Addresses vm={vm} />,
  },
  withSize(USAGE_COLUMNS.cpu, (vm) => vm.vcpus),
  withSize(USAGE_COLUMNS.memory, (vm) => formatBytes(vm.memory_bytes)),
  USAGE_COLUMNS.disk,
  USAGE_COLUMNS.network,
  { header: 'Image', hidden: true, filter: true, value: (vm) => vm.image },
  { header: 'Node', secondary: true, filter: true, value: (vm) => vm.node },
];

const PROJECT_COLUMNS = [...COLUMNS, LABELS_COLUMN];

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
        columns={PROJECT_COLUMNS}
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

const ALL_COLUMNS = [
  ...COLUMNS.toSpliced(1, 0, { header: 'Project', filter: true, value: (vm) => vm.project }),
  { ...LABELS_COLUMN, hidden: true },
];

export function AllVms() {
  const actionsOf = useVmActions();
  const query = useQuery(allVmsQuery(useQuery(whoamiQuery).data?.projects ?? []));
  return (
    <Page title="All VMs" description="The VMs of every project that you can see.">
      <Table
        label="VMs"
        query={query}
        columns={ALL_COLUMNS}
        rowKey={(vm) => `${vm.project}/${vm.name}`}
        rowActions={(vm) =>
          Object.values(actionsOf(vm))
            .flat()
            .map((action) => action && { ...action, scope: `project/${vm.project}` })
        }
        empty={{ icon: Server, title: 'No VMs yet' }}
      />
    </Page>
  );
}
