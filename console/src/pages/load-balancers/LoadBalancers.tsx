import { useQuery } from '@tanstack/react-query';
import { Box, Plus, Split } from 'lucide-react';
import { unwrap, vmc } from '../../api/client';
import {
  Badge,
  Button,
  Card,
  Copyable,
  Labels,
  LABELS_COLUMN,
  Link,
  Message,
  Page,
  Properties,
  Section,
  Table,
  useGo,
  useParam,
  useProject,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { NoPool } from '../ip-pools/choice';
import {
  Chips,
  DetailPage,
  editCurrent,
  labelActions,
  loadBalancersQuery,
  openConfirm,
  openForm,
  projectPath,
  StateBadge,
  VmLink,
  Warnings,
} from '../shared';
import { BalancerForm, balancerParams, type Balancer } from './BalancerForm';

const listenersOf = ({ listeners }: Balancer) =>
  listeners.map(
    ({ protocol, port, target_port }) =>
      `${protocol}:${port}${target_port && target_port !== port ? ` → ${target_port}` : ''}`,
  );

function Health({ balancer: { backends = [], problem } }: { balancer: Balancer }) {
  const healthy = backends.filter(({ health }) => health === 'healthy').length;
  return (
    <Badge dot tone={problem || healthy === 0 ? 'danger' : healthy < backends.length ? 'warning' : 'success'}>
      {problem ? 'not served' : `${healthy} of ${backends.length} healthy`}
    </Badge>
  );
}

export function LoadBalancers() {
  const project = useProject();
  return (
    <Page
      title="Load balancers"
      description="Spread TCP and UDP connections over the healthy VMs that have certain labels."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.loadbalancer.create"
          onClick={() => openForm(BalancerForm, { project })}
        >
          Create load balancer
        </Button>
      }
    >
      <NoPool project={project} />
      <Table
        label="load balancers"
        query={useQuery(loadBalancersQuery(project))}
        rowKey={(balancer) => balancer.name}
        empty={{
          icon: Split,
          title: 'No load balancers',
          description: 'Label some VMs, then put one address in front of them.',
        }}
        columns={[
          {
            header: 'Name',
            value: (balancer) => balancer.name,
            cell: ({ name }) => <Link to={projectPath(project, 'load-balancers', name)}>{name}</Link>,
          },
          { header: 'Backends', cell: (balancer) => <Health balancer={balancer} /> },
          {
            header: 'Address',
            secondary: true,
            value: (balancer) => balancer.address,
            cell: (balancer) => <Copyable text={balancer.address} />,
          },
          { header: 'Listeners', secondary: true, cell: (balancer) => <Chips items={listenersOf(balancer)} /> },
          { header: 'Selector', secondary: true, cell: (balancer) => <Labels labels={balancer.selector} /> },
          LABELS_COLUMN,
        ]}
        rowActions={(balancer) => [labelActions.loadBalancer(project, balancer), ...balancerActions(project, balancer)]}
      />
    </Page>
  );
}

function balancerActions(project: string, balancer: Balancer, onDeleted?: () => void): Actions {
  const { name } = balancer;
  const remove = () =>
    openConfirm({
      title: `Delete load balancer ${name}`,
      description: 'Its backend VMs are not affected.',
      submitLabel: 'Delete load balancer',
      loses: [`The address ${balancer.address} and all connections to it`, `The DNS name ${balancer.dns_name}`],
      typeToConfirm: name,
      cli: cli('load-balancer', 'delete', name, flag('project', project)),
      onSubmit: () =>
        vmc
          .DELETE('/v1/projects/{project}/load-balancers/{load_balancer}', { params: balancerParams(project, name) })
          .then(onDeleted),
    });
  return [
    {
      label: 'Edit',
      permission: 'vmc.loadbalancer.update',
      run: () =>
        editCurrent(
          vmc.GET('/v1/projects/{project}/load-balancers/{load_balancer}', { params: balancerParams(project, name) }),
          (current) => openForm(BalancerForm, { project, existing: current }),
        ),
    },
    { label: 'Delete', permission: 'vmc.loadbalancer.delete', danger: true, run: remove },
  ];
}

function describeCheck({ protocol = 'tcp', port, path, interval_s }: Balancer['health_check']): string {
  return protocol === 'none'
    ? 'None'
    : `${protocol === 'http' ? `HTTP GET ${path}` : 'TCP connection'} on port ${port}, every ${interval_s} s`;
}

export function LoadBalancerPage() {
  const project = useProject();
  const name = useParam('balancer');
  const go = useGo();
  const parent = { label: 'Load balancers', to: projectPath(project, 'load-balancers') };
  const query = useQuery({
    queryKey: ['load-balancers', project, name],
    queryFn: () =>
      unwrap(
        vmc.GET('/v1/projects/{project}/load-balancers/{load_balancer}', { params: balancerParams(project, name) }),
      ),
    refetchInterval: 3000,
  });
  return (
    <DetailPage
      title={name}
      parent={parent}
      query={query}
      badge={(balancer) => <Health balancer={balancer} />}
      actions={(balancer) => balancerActions(project, balancer, () => go(parent.to))}
    >
      {(balancer) => (
        <>
          <Warnings tone="danger" items={[balancer.problem]} />
          <Card>
            <Properties
              items={[
                ['Address', <Copyable text={balancer.address} />],
                ['DNS name', <Copyable text={balancer.dns_name} />],
                ['Listeners', <Chips items={listenersOf(balancer)} />],
                ['Selector', <Labels labels={balancer.selector} />],
                ['Health check', describeCheck(balancer.health_check)],
                [
                  'Allowed sources',
                  balancer.allowed_sources?.length ? <Chips items={balancer.allowed_sources} /> : 'All',
                ],
                ['Announced by', balancer.node],
              ]}
            />
          </Card>
          <Section title="Backends">
            <Table
              label="backends"
              rows={balancer.backends ?? []}
              searchable={false}
              rowKey={(backend) => backend.vm}
              empty={{
                icon: Box,
                title: 'No VM has these labels',
                description: 'A VM becomes a backend as soon as it has all of them.',
              }}
              columns={[
                {
                  header: 'VM',
                  value: (backend) => backend.vm,
                  cell: (backend) => <VmLink project={project} vm={backend.vm} />,
                },
                {
                  header: 'Health',
                  value: (backend) => backend.health,
                  cell: (backend) => <StateBadge state={backend.health} />,
                },
                { header: 'Reason', cell: ({ reason }) => reason && <Message text={reason} /> },
              ]}
            />
          </Section>
        </>
      )}
    </DetailPage>
  );
}
