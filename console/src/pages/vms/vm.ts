import { trackOperation } from '../../api/operations';
import { unwrap, type Vmc } from '../../api/client';
import { cli, flag } from '../../lib/command';

export type Vm = Vmc['Vm'];

type VmName = Pick<Vm, 'project' | 'name'>;

/** The console's page of a VM. */
export const vmPage = ({ project, name }: VmName) => `/projects/${project}/vms/${name}`;

/** The options of an API call about a VM. */
export const about = ({ project, name }: VmName) => ({ params: { path: { project, vm: name } } });

/** A command in the VM's project. */
export const command = ({ project }: Pick<Vm, 'project'>, ...words: Parameters<typeof cli>) =>
  cli(...words, flag('project', project));

/** Sends a request, then follows the operation that it started in a toast. */
export async function track(
  { project }: Pick<Vm, 'project'>,
  title: string,
  call: Promise<{ data?: { operation?: string | null } }>,
) {
  trackOperation(project, (await unwrap(call)).operation, title);
}

/** A guest that shut itself down or crashed is off although its desired power is still on. */
export const isOff = (vm: Vm) => vm.desired_power === 'off' || vm.state === 'stopped';

/** Floating IPs first, because they are reachable from the most places. */
export const addressesOf = (vm: Vm) => [...new Set([...(vm.floating_ips ?? []).map(({ address }) => address), vm.address, ...(vm.nics ?? []).flatMap((nic) => [nic.address, nic.ipv6_address])])].filter((address): address is string => !!address);
