import { Link, LinkButton, Section, Table } from '../../kit';
import { USAGE_COLUMNS } from '../shared';
import { vmPage } from '../vms/vm';
import type { OverviewVm } from './useOverviewVms';

const COUNT = 5;

const cpusUsed = ({ usage }: OverviewVm) => usage?.cpus_used ?? 0;

/** The VMs that use the most CPU time. `listPage` has all of them. */
export function Busiest({ vms, listPage }: { vms: OverviewVm[]; listPage: string }) {
  const measured = vms.filter(({ usage }) => usage);
  if (measured.length === 0) return null;
  const showAll = (
    <LinkButton small to={listPage} search={{ 'vms.sort': '-cpu-use' }}>
      All VMs by use
    </LinkButton>
  );
  return (
    <Section title="Busiest VMs" actions={showAll}>
      <Table
        label="busiest VMs"
        rows={measured.toSorted((a, b) => cpusUsed(b) - cpusUsed(a)).slice(0, COUNT)}
        searchable={false}
        rowKey={(vm) => vm.id}
        empty={{ title: 'No VM is running' }}
        columns={[
          { header: 'Name', cell: (vm) => <Link to={vmPage(vm)}>{vm.name}</Link> },
          { header: 'Project', secondary: true, cell: (vm) => vm.project },
          { header: 'Node', secondary: true, cell: (vm) => vm.node },
          { ...USAGE_COLUMNS.cpu, secondary: false },
          USAGE_COLUMNS.memory,
          USAGE_COLUMNS.disk,
          USAGE_COLUMNS.network,
        ]}
      />
    </Section>
  );
}
