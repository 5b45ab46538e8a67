import { vmc, type Vmc } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { Advanced, Checkbox, FormDialog, NameField, NumberField, TextField, useForm } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { inPath, words, type Closable } from '../shared';

export type Network = Vmc['Network'];

/** Creates a private network, or edits `existing`. */
export function NetworkForm({ project, existing, onClose }: { project: string; existing?: Network } & Closable) {
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    subnet: existing?.subnet ?? '10.0.0.0/24',
    dualStack: !!existing?.ipv6_subnet,
    ipv6: existing?.ipv6_subnet ?? '',
    mtu: existing?.mtu ?? undefined,
    ranges: existing?.secondary_ranges?.join(', ') ?? '',
  });
  const { name, subnet, dualStack, mtu } = values;
  const ipv6_subnet = dualStack ? values.ipv6 || 'auto' : undefined;
  const secondary_ranges = words(values.ranges);
  const body = { name, subnet, ipv6_subnet, mtu, secondary_ranges };
  const changedSubnets = {
    subnet: subnet === existing?.subnet ? undefined : subnet,
    ipv6_subnet: existing?.ipv6_subnet ? undefined : ipv6_subnet,
  };
  const options = [
    flag('subnet', changedSubnets.subnet),
    flag('ipv6-subnet', changedSubnets.ipv6_subnet),
    existing
      ? [flag('mtu', mtu ?? '0'), flag('clear-secondary-ranges', secondary_ranges.length === 0)]
      : flag('mtu', mtu),
  ];
  const advanced = (
    <>
      <NumberField label="MTU" min={1280} max={9000} placeholder="Automatic" {...bind('mtu')} />
      <TextField
        label="Secondary ranges"
        placeholder="10.244.0.0/16"
        hint="Further addresses that NICs may be allowed to use, such as pod ranges."
        {...bind('ranges')}
      />
    </>
  );
  return (
    <FormDialog
      title={existing ? `Edit network ${name}` : 'Create network'}
      submitLabel={existing ? 'Save' : 'Create network'}
      onClose={onClose}
      cli={cli(
        'network',
        existing ? 'update' : 'create',
        name,
        options,
        flag('secondary-range', secondary_ranges),
        flag('project', project),
      )}
      terraform={terraform('hearth_network', name, { project, ...body })}
      onSubmit={() =>
        existing
          ? vmc.PATCH('/v1/projects/{project}/networks/{network}', {
              params: { path: { project, network: name } },
              headers: ifMatch(existing),
              body: { ...changedSubnets, mtu: mtu ?? 0, secondary_ranges },
            })
          : vmc.POST('/v1/projects/{project}/networks', { params: inPath(project), body })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      <TextField
        label="IPv4 subnet"
        required
        hint={
          existing
            ? 'While it has VMs, it can only be widened.'
            : 'From /16 to /29. It may overlap the networks of other projects.'
        }
        {...bind('subnet')}
      />
      {!existing?.ipv6_subnet && <Checkbox label="Also use IPv6" {...bind('dualStack')} />}
      {!existing?.ipv6_subnet && dualStack && (
        <TextField label="IPv6 subnet" placeholder="Random" hint="A /64 within fd00::/8." {...bind('ipv6')} />
      )}
      {existing ? advanced : <Advanced>{advanced}</Advanced>}
    </FormDialog>
  );
}
