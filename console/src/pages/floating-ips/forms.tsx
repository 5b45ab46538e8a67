import { useQuery } from '@tanstack/react-query';
import { useState } from 'react';
import { vmc, type Vmc } from '../../api/client';
import { vmsQuery } from '../../api/queries';
import { FieldRow, FormDialog, NameField, NumberField, SelectField, TextField, useForm } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { AddressFields } from '../ip-pools/choice';
import { VmSelect, inPath, type Closable } from '../shared';

export type FloatingIp = Vmc['FloatingIp'];
type Props = { project: string; ip: FloatingIp } & Closable;

export const ipParams = (project: string, floating_ip: string) => ({ path: { project, floating_ip } });

const NO_TARGET = { vm: '', nic: 0 };

/** A VM, and if it has several NICs, one of them. */
function TargetFields({
  project,
  value: { vm, nic },
  onChange,
  optional,
}: {
  project: string;
  value: typeof NO_TARGET;
  onChange: (target: typeof NO_TARGET) => void;
  optional?: string;
}) {
  const nics = useQuery(vmsQuery(project)).data?.find(({ name }) => name === vm)?.nics ?? [];
  return (
    <FieldRow>
      <VmSelect
        project={project}
        optional={optional}
        hint="Its security groups must allow the traffic."
        value={vm}
        onChange={(next) => onChange({ vm: next, nic: 0 })}
      />
      {nics.length > 1 && (
        <SelectField
          label="NIC"
          options={nics.map(({ index, network }) => ({
            value: String(index),
            label: `${index}: ${network ?? 'shared network'}`,
          }))}
          value={String(nic)}
          onChange={(index) => onChange({ vm, nic: Number(index) })}
        />
      )}
    </FieldRow>
  );
}

export function Allocate({ project, onClose }: { project: string } & Closable) {
  const { values, bind } = useForm({ name: '', pool: '', address: '', description: '', target: NO_TARGET });
  const { name, description, target } = values;
  const options = {
    pool: values.pool || undefined,
    address: values.address || undefined,
    vm: target.vm || undefined,
    nic: target.nic || undefined,
    description,
  };
  return (
    <FormDialog
      title="Allocate floating IP"
      submitLabel="Allocate IP"
      onClose={onClose}
      cli={cli(
        'floating-ip',
        'create',
        name,
        Object.entries(options).map(([key, value]) => flag(key, value)),
        flag('project', project),
      )}
      terraform={terraform('hearth_floating_ip', name, { project, name, ...options })}
      onSubmit={() =>
        vmc.POST('/v1/projects/{project}/floating-ips', { params: inPath(project), body: { name, ...options } })
      }
    >
      <NameField {...bind('name')} />
      <AddressFields project={project} pool={bind('pool')} address={bind('address')} />
      <TargetFields project={project} optional="Attach it later" {...bind('target')} />
      <TextField label="Description" {...bind('description')} />
    </FormDialog>
  );
}

export function Attach({ project, ip, onClose }: Props) {
  const [target, setTarget] = useState(NO_TARGET);
  const { name, pool, description } = ip;
  const verb = ip.vm ? 'Move' : 'Attach';
  return (
    <FormDialog
      title={`${verb} ${name}`}
      description={ip.vm && `Connections to ${ip.vm} at ${ip.address} will break.`}
      submitLabel={verb}
      onClose={onClose}
      cli={cli(
        'floating-ip',
        'attach',
        name,
        target.vm,
        flag('nic', target.nic || undefined),
        flag('project', project),
      )}
      terraform={terraform('hearth_floating_ip', name, {
        project,
        name,
        pool,
        description,
        vm: target.vm,
        nic: target.nic || undefined,
      })}
      onSubmit={() =>
        vmc.POST('/v1/projects/{project}/floating-ips/{floating_ip}/attach', {
          params: ipParams(project, name),
          headers: ifMatch(ip), body: target,
        })
      }
    >
      <TargetFields project={project} value={target} onChange={setTarget} />
    </FormDialog>
  );
}

export function EditDescription({ project, ip, onClose }: Props) {
  const [description, setDescription] = useState(ip.description ?? '');
  return (
    <FormDialog
      title={`Edit ${ip.name}`}
      submitLabel="Save"
      onClose={onClose}
      cli={cli('floating-ip', 'update', ip.name, `--description=${description}`, flag('project', project))}
      onSubmit={() =>
        vmc.PATCH('/v1/projects/{project}/floating-ips/{floating_ip}', {
          params: ipParams(project, ip.name),
          headers: ifMatch(ip), body: { description },
        })
      }
    >
      <TextField label="Description" value={description} onChange={setDescription} />
    </FormDialog>
  );
}

export function AddForward({ project, ip, onClose }: Props) {
  const { values, bind } = useForm({
    protocol: 'tcp' as Vmc['TransportProtocol'],
    ports: '',
    target: NO_TARGET,
    targetPort: undefined as number | undefined,
  });
  const { protocol, ports, target } = values;
  const [port = 0, last_port] = ports.split('-').map(Number);
  const target_port = last_port === undefined ? values.targetPort : undefined;
  return (
    <FormDialog
      title={`Forward a port of ${ip.address}`}
      submitLabel="Add forward"
      onClose={onClose}
      cli={cli(
        'port-forward',
        'create',
        ip.name,
        `${protocol}:${ports}`,
        target_port ? `${target.vm}:${target_port}` : target.vm,
        flag('nic', target.nic || undefined),
        flag('project', project),
      )}
      terraform={terraform('hearth_port_forward', `${ip.name}_${protocol}_${port}`, {
        project,
        floating_ip: ip.name,
        protocol,
        port: port || undefined,
        last_port,
        vm: target.vm,
        nic: target.nic || undefined,
        target_port,
      })}
      onSubmit={() =>
        vmc.POST('/v1/projects/{project}/floating-ips/{floating_ip}/forwards', {
          params: ipParams(project, ip.name),
          body: { protocol, port, last_port, target_port, ...target },
        })
      }
    >
      <FieldRow>
        <SelectField label="Protocol" options={['tcp', 'udp']} {...bind('protocol')} />
        <TextField
          label="Port"
          required
          pattern="\d+(-\d+)?"
          title="A port or a range"
          placeholder="2222 or 8000-8100"
          {...bind('ports')}
        />
      </FieldRow>
      <TargetFields project={project} {...bind('target')} />
      {last_port === undefined && (
        <NumberField label="VM port" min={1} max={65535} placeholder="The same" {...bind('targetPort')} />
      )}
    </FormDialog>
  );
}
