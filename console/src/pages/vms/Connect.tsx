import { useQuery } from '@tanstack/react-query';
import type { ReactNode } from 'react';
import { Card, Copyable, Link, Properties } from '../../kit';
import { cli, flag } from '../../lib/command';
import { catalogQuery, projectPath } from '../shared';
import { useGuest } from './guest';
import { addressesOf, type Vm } from './vm';

/** The default user of the guest's distribution, which its image's name or the guest agent tells. */
function useLoginUser(vm: Vm) {
  const catalog = useQuery(catalogQuery).data ?? [];
  const hints = `${vm.image} ${useGuest(vm).data?.os_name ?? ''}`.toLowerCase();
  const known =
    catalog.find(({ name }) => name === vm.image) ??
    catalog.find(({ name }) => new RegExp(`\\b${name.split('-')[0]}`).test(hints));
  return known?.user ?? (vm.settings?.os === 'windows' ? 'Administrator' : 'root');
}

/** All of a VM's addresses, and the commands that log in to it. */
export function Connect({ vm }: { vm: Vm }) {
  const user = useLoginUser(vm);
  const [best] = addressesOf(vm);
  const list = (addresses: (string | null | undefined)[]) =>
    addresses.some(Boolean)
      ? addresses.map(
          (address) =>
            address && (
              <div key={address}>
                <Copyable text={address} />
              </div>
            ),
        )
      : null;
  return (
    <Card title="Connect">
      <Properties
        items={[
          !!vm.floating_ips?.length && ['Floating IP', list(vm.floating_ips.map(({ address }) => address))],
          ...(vm.nics ?? []).map((nic): [string, ReactNode] => [
            `NIC ${nic.index} (${nic.network ?? 'shared'})`,
            list([nic.address ?? (nic.index === 0 ? vm.address : null), nic.ipv6_address]),
          ]),
          ['DNS name', <Copyable text={vm.dns_name} />],
          !!best && !vm.container && ['SSH', <Copyable text={`ssh ${user}@${best}`} />],
          [
            'With the CLI',
            <Copyable text={cli(flag('project', vm.project), 'vm', vm.container ? 'logs' : 'ssh', vm.name)} />,
          ],
        ]}
      />
      <small>
        {vm.container ? 'A connection' : 'SSH'} needs a route to the address, and a security group that allows it.{' '}
        <Link to={projectPath(vm.project, 'trace')}>Trace a packet</Link> or <Link to="/tools">get the CLI</Link>.
      </small>
    </Card>
  );
}
