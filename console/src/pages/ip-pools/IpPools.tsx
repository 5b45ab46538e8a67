import { useQuery } from '@tanstack/react-query';
import { Layers, Plus } from 'lucide-react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  Badge,
  Button,
  Checkbox,
  FormDialog,
  Link,
  Meter,
  NameField,
  Page,
  Table,
  TextArea,
  TextField,
  useForm,
  type Actions,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import {
  Chips,
  Mono,
  ProjectsField,
  TextButton,
  boolFlag,
  openConfirm,
  openDetails,
  openForm,
  poolsQuery,
  projectPath,
  words,
  type Closable,
} from '../shared';

type Pool = Vmc['IpPool'];

const paramsOf = (pool: string) => ({ path: { pool } });

export function IpPools() {
  return (
    <Page
      title="IP pools"
      description="External addresses for floating IPs and load balancers."
      actions={
        <Button variant="primary" icon={Plus} permission="vmc.ippool.set" onClick={() => openForm(PoolForm, {})}>
          Create pool
        </Button>
      }
    >
      <Table
        label="pools"
        query={useQuery(poolsQuery())}
        rowKey={(pool) => pool.name}
        empty={{
          icon: Layers,
          title: 'No IP pools',
          description: 'Add addresses of the nodes’ LAN that nothing else uses.',
        }}
        columns={[
          {
            header: 'Name',
            value: (pool) => pool.name,
            cell: (pool) => (
              <>
                <TextButton onClick={() => openDetails(`Addresses of ${pool.name}`, <Allocations pool={pool.name} />)}>
                  {pool.name}
                </TextButton>{' '}
                {pool.default && <Badge tone="info">default</Badge>}
              </>
            ),
          },
          {
            header: 'Ranges',
            secondary: true,
            value: (pool) => pool.ranges.join(' '),
            cell: (pool) => <Chips items={pool.ranges} />,
          },
          {
            header: 'Projects',
            secondary: true,
            cell: (pool) => (pool.all_projects ? 'All' : <Chips items={pool.projects} />),
          },
          {
            header: 'Usage',
            cell: ({ allocated, size }) => (
              <Meter
                label="Allocated"
                value={allocated}
                max={size}
                text={`${allocated} of ${size.toLocaleString('en')}`}
              />
            ),
          },
        ]}
        rowActions={poolActions}
      />
    </Page>
  );
}

const release = (pool: string, { address, project, kind, name }: Vmc['IpPoolAllocation']) =>
  openConfirm({
    title: `Release ${address}`,
    submitLabel: 'Release address',
    loses: [
      `The ${kind === 'floating_ip' ? 'floating IP' : 'load balancer'} ${name} of project ${project}, even if it is in use`,
    ],
    typeToConfirm: address,
    cli: cli('ip-pool', 'release', pool, address),
    onSubmit: () => vmc.DELETE('/v1/ip-pools/{pool}/addresses/{address}', { params: { path: { pool, address } } }),
  });

function Allocations({ pool }: { pool: string }) {
  const query = useQuery({
    queryKey: ['ip-pool', pool],
    queryFn: async () => (await unwrap(vmc.GET('/v1/ip-pools/{pool}', { params: paramsOf(pool) }))).allocations ?? [],
  });
  return (
    <Table
      label="addresses"
      query={query}
      rowKey={(one) => one.address}
      empty={{ title: 'No address is allocated' }}
      columns={[
        { header: 'Address', value: (one) => one.address, cell: (one) => <Mono>{one.address}</Mono> },
        { header: 'Project', value: (one) => one.project },
        {
          header: 'Used by',
          value: (one) => one.name,
          cell: ({ project, kind, name }) => (
            <Link to={projectPath(project, `${kind.replace('_', '-')}s`, name)}>{name}</Link>
          ),
        },
      ]}
      rowActions={(one) => [
        { label: 'Release', danger: true, permission: 'vmc.ippool.delete', run: () => release(pool, one) },
      ]}
    />
  );
}

function poolActions(pool: Pool): Actions {
  const remove = () =>
    openConfirm({
      title: `Delete pool ${pool.name}`,
      submitLabel: 'Delete pool',
      loses: [`The pool ${pool.name} (${pool.ranges.join(', ')})`],
      cli: cli('ip-pool', 'delete', pool.name),
      onSubmit: () => vmc.DELETE('/v1/ip-pools/{pool}', { params: paramsOf(pool.name) }),
    });
  return [
    { label: 'Edit', permission: 'vmc.ippool.set', run: () => editCurrent(vmc.GET('/v1/ip-pools/{pool}', { params: paramsOf(pool.name) }), (current) => openForm(PoolForm, { existing: current })) },
    {
      label: 'Delete',
      permission: 'vmc.ippool.delete',
      danger: true,
      disabled: pool.allocated > 0 && 'Its addresses are in use',
      run: remove,
    },
  ];
}

function PoolForm({ existing, onClose }: { existing?: Pool } & Closable) {
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    ranges: existing?.ranges.join('\n') ?? '',
    all: existing?.all_projects ?? true,
    projects: existing?.projects ?? [],
    isDefault: existing?.default ?? false,
    device: existing?.interface ?? '',
  });
  const { name, all, isDefault, device } = values;
  const body = {
    ranges: words(values.ranges),
    all_projects: all,
    projects: all ? [] : values.projects,
    default: isDefault,
  };
  const removed = existing?.projects.filter((project) => !body.projects.includes(project));
  const options = [
    flag('range', body.ranges),
    flag('allow-project', body.projects),
    existing
      ? [
          flag('remove-project', removed),
          boolFlag('all-projects', all),
          boolFlag('default', isDefault),
          `--interface=${device}`,
        ]
      : [flag('all-projects', all), flag('default', isDefault), flag('interface', device)],
  ];
  return (
    <FormDialog
      title={existing ? `Edit pool ${name}` : 'Create IP pool'}
      submitLabel={existing ? 'Save' : 'Create pool'}
      onClose={onClose}
      disabled={!all && body.projects.length === 0}
      cli={cli('ip-pool', existing ? 'update' : 'create', name, options)}
      terraform={terraform('hearth_ip_pool', name, { name, ...body, interface: device })}
      onSubmit={() =>
        existing
          ? vmc.PATCH('/v1/ip-pools/{pool}', { params: paramsOf(name), headers: ifMatch(existing), body: { ...body, interface: device } })
          : vmc.POST('/v1/ip-pools', { body: { name, ...body, interface: device || undefined } })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      <TextArea
        label="Ranges"
        rows={2}
        required
        placeholder="192.0.2.100-192.0.2.199"
        hint="FIRST-LAST, a CIDR block or one address on each line, all of one IP version."
        {...bind('ranges')}
      />
      <Checkbox label="Make it the default pool" {...bind('isDefault')} />
      <ProjectsField all={bind('all')} projects={bind('projects')} />
      <Advanced>
        <TextField
          label="Interface"
          placeholder="The one that routes the addresses"
          hint="Where the nodes announce them."
          {...bind('device')}
        />
      </Advanced>
    </FormDialog>
  );
}
