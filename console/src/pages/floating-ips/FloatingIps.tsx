import { useQuery } from '@tanstack/react-query';
import { ArrowRightLeft, MapPin, Plus } from 'lucide-react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import {
  ActionButton,
  Button,
  Card,
  Copyable,
  LABELS_COLUMN,
  Link,
  Page,
  Properties,
  Section,
  Table,
  Time,
  useGo,
  useParam,
  useProject,
  type Action,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { plural } from '../../lib/format';
import { NoPool } from '../ip-pools/choice';
import {
  DetailPage,
  editCurrent,
  floatingIpsQuery,
  labelActions,
  openConfirm,
  openForm,
  openPrompt,
  projectPath,
  StateBadge,
  VmLink,
  Warnings,
} from '../shared';
import { AddForward, Allocate, Attach, EditDescription, ipParams, type FloatingIp } from './forms';

const stateOf = (ip: FloatingIp) =>
  ip.problem ? 'failed' : ip.node ? 'active' : ip.vm || ip.forwards?.length ? 'inactive' : 'available';

export function FloatingIps() {
  const project = useProject();
  return (
    <Page
      title="Floating IPs"
      description="External addresses that lead to one VM, or port by port to several."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.floatingip.create"
          onClick={() => openForm(Allocate, { project })}
        >
          Allocate IP
        </Button>
      }
    >
      <NoPool project={project} />
      <Table
        label="floating IPs"
        query={useQuery(floatingIpsQuery(project))}
        rowKey={(ip) => ip.name}
        empty={{
          icon: MapPin,
          title: 'No floating IPs',
          description: 'A floating IP stays yours when you move it to another VM.',
        }}
        columns={[
          {
            header: 'Name',
            value: (ip) => ip.name,
            cell: ({ name }) => <Link to={projectPath(project, 'floating-ips', name)}>{name}</Link>,
          },
          { header: 'Address', value: (ip) => ip.address, cell: (ip) => <Copyable text={ip.address} /> },
          {
            header: 'State',
            filter: true,
            secondary: true,
            value: stateOf,
            cell: (ip) => <StateBadge state={stateOf(ip)} />,
          },
          {
            header: 'Target',
            secondary: true,
            value: (ip) => ip.vm,
            cell: ({ vm, forwards }) =>
              forwards?.length ? plural(forwards.length, 'port forward') : <VmLink project={project} vm={vm} />,
          },
          { header: 'Description', secondary: true, value: (ip) => ip.description },
          LABELS_COLUMN,
        ]}
        rowActions={(ip) => [
          forwardAction(project, ip),
          labelActions.floatingIp(project, ip),
          ...ipActions(project, ip),
        ]}
      />
    </Page>
  );
}

const forwardAction = (project: string, ip: FloatingIp): Action => ({
  label: 'Add port forward',
  permission: 'vmc.portforward.create',
  disabled: !!ip.vm && `All ports lead to ${ip.vm}`,
  run: () => openForm(AddForward, { project, ip }),
});

function ipActions(project: string, ip: FloatingIp, onDeleted?: () => void): Actions {
  const { name, address, vm } = ip;
  const [params, permission] = [ipParams(project, name), 'vmc.floatingip.update'];
  const hasForwards = !!ip.forwards?.length && 'It has port forwards';
  const edit = (Form: typeof Attach) => () =>
    editCurrent(vmc.GET('/v1/projects/{project}/floating-ips/{floating_ip}', { params }), (current) =>
      openForm(Form, { project, ip: current }),
    );
  const detach = () =>
    openPrompt({
      title: `Detach ${name}`,
      description: `${vm} will no longer be reachable at ${address}. The project keeps the address.`,
      submitLabel: 'Detach',
      cli: cli('floating-ip', 'detach', name, flag('project', project)),
      onSubmit: () => vmc.POST('/v1/projects/{project}/floating-ips/{floating_ip}/detach', { params }),
    });
  const release = () =>
    openConfirm({
      title: `Release ${name}`,
      submitLabel: 'Release IP',
      loses: [`The address ${address}, which another project may then get`, `The DNS name ${ip.dns_name}`],
      cli: cli('floating-ip', 'delete', name, flag('project', project)),
      onSubmit: () => vmc.DELETE('/v1/projects/{project}/floating-ips/{floating_ip}', { params }).then(onDeleted),
    });
  return [
    { label: vm ? 'Move' : 'Attach', permission, disabled: hasForwards, run: edit(Attach) },
    !!vm && { label: 'Detach', permission, run: detach },
    { label: 'Edit description', permission, run: edit(EditDescription) },
    {
      label: 'Release',
      permission: 'vmc.floatingip.delete',
      danger: true,
      separated: true,
      disabled: hasForwards || (!!vm && 'Detach it first'),
      run: release,
    },
  ];
}

export function FloatingIpPage() {
  const project = useProject();
  const name = useParam('ip');
  const go = useGo();
  const parent = { label: 'Floating IPs', to: projectPath(project, 'floating-ips') };
  const query = useQuery({
    queryKey: ['floating-ips', project, name],
    queryFn: () =>
      unwrap(vmc.GET('/v1/projects/{project}/floating-ips/{floating_ip}', { params: ipParams(project, name) })),
    refetchInterval: 3000,
  });
  return (
    <DetailPage
      title={name}
      parent={parent}
      query={query}
      badge={(ip) => <StateBadge state={stateOf(ip)} />}
      actions={(ip) => ipActions(project, ip, () => go(parent.to))}
    >
      {(ip) => (
        <>
          <Warnings tone="danger" items={[ip.problem]} />
          <Card>
            <Properties
              items={[
                ['Address', <Copyable text={ip.address} />],
                ['DNS name', <Copyable text={ip.dns_name} />],
                ['Attached to', <VmLink project={project} vm={ip.vm} />],
                !!ip.nic && ['NIC', ip.nic],
                ['Announced by', ip.node],
                ['Pool', ip.pool],
                ['Description', ip.description],
                ['Created', <Time value={ip.created_at} />],
              ]}
            />
          </Card>
          {!ip.vm && <Forwards project={project} ip={ip} />}
        </>
      )}
    </DetailPage>
  );
}

const portRange = (first: number, count: number) => (count > 0 ? `${first}-${first + count}` : String(first));

function Forwards({ project, ip }: { project: string; ip: FloatingIp }) {
  const remove = ({ protocol, port, vm }: Vmc['PortForward']) =>
    openPrompt({
      title: 'Remove port forward',
      description: `${protocol.toUpperCase()} port ${port} of ${ip.address} will no longer lead to ${vm}.`,
      submitLabel: 'Remove forward',
      danger: true,
      cli: cli('port-forward', 'delete', ip.name, `${protocol}:${port}`, flag('project', project)),
      onSubmit: () =>
        vmc.DELETE('/v1/projects/{project}/floating-ips/{floating_ip}/forwards/{protocol}/{port}', {
          params: { path: { project, floating_ip: ip.name, protocol, port } },
        }),
    });
  return (
    <Section title="Port forwards" actions={<ActionButton action={{ ...forwardAction(project, ip), icon: Plus }} />}>
      <Table
        label="port forwards"
        rows={ip.forwards ?? []}
        searchable={false}
        rowKey={({ protocol, port }) => `${protocol}:${port}`}
        empty={{
          icon: ArrowRightLeft,
          title: 'No port forwards',
          description: 'With port forwards, several VMs share this address.',
        }}
        columns={[
          { header: 'Protocol', value: (forward) => forward.protocol },
          { header: 'Port', value: ({ port, last_port }) => portRange(port, last_port - port) },
          {
            header: 'VM',
            value: (forward) => forward.vm,
            cell: (forward) => <VmLink project={project} vm={forward.vm} />,
          },
          { header: 'VM port', value: ({ port, last_port, target_port }) => portRange(target_port, last_port - port) },
        ]}
        rowActions={(forward) => [
          { label: 'Remove', danger: true, permission: 'vmc.portforward.delete', run: () => remove(forward) },
        ]}
      />
    </Section>
  );
}
