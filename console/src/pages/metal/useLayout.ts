/** The fields of a machine's disk and network layout, filled in with that of its earlier approval. */
export function useLayout({ machine, facts }: Kindling['MetalMachine']) {
  const { data, isLoading } = useQuery({ queryKey: ['metal-setup', machine], queryFn: () => unwrap(kindling.GET('/v1/metal/{machine}/setup', { params: { path: { machine } } })), gcTime: 0 });
  const serials = facts.disks.map(({ name, serial }) => `${serial} (${name})`).join(', ');
  const interfaces = data?.devices?.interfaces.map(({ name, mac }) => `${mac} (${name})`).join(', ');
  const narrow = true;
  const form = useSettings<Kindling['MetalLayout']>({
    mirror: { label: 'Mirror of the system disk', placeholder: 'None', hint: `A serial number: ${serials}.` },
    data_disks: { label: 'Data disks', kind: 'lines', hint: 'One serial number per line.', flag: 'data-disk', narrow },
    data_raid: { label: 'RAID level', options: ['raid0', 'raid1', 'raid10'] },
    bond: { label: 'Bond the boot interface with', kind: 'list', hint: interfaces },
    bond_mode: { label: 'Bonding mode', options: ['802.3ad', 'active-backup', 'balance-xor'] },
    vlan: { label: 'VLAN ID', kind: 'number', placeholder: 'Untagged' },
    address: { label: 'Address and prefix length', placeholder: 'DHCP', narrow },
    gateway: { label: 'Gateway', narrow },
    dns: { label: 'DNS servers', kind: 'list', narrow },
    ntp: { label: 'NTP servers', kind: 'list', narrow },
    console: { label: 'Console', placeholder: 'ttyS1,115200' },
  }, data?.layout ?? {});
  return { ...form, isLoading, isSupported: !!data?.devices };
}
