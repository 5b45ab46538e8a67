import { useQuery } from '@tanstack/react-query';
import { kindling, unwrap, vmc, type Vmc } from '../../api/client';
import { isKind } from '../../api/errors';
import { Badge, Card, DocsLink, Loaded, Message, Properties, Section, Table } from '../../kit';
import { yesNo } from '../shared';
import { nodeParams } from './forms';
import { useIsStandalone } from './Standalone';

const ACCELERATORS: Record<string, string> = { kvm: 'KVM', tcg: 'Software emulation' };
const HYPERVISORS: Record<string, string> = { kvm: 'QEMU', microvm: 'QEMU microVM', firecracker: 'Firecracker' };

const FEATURES: Record<string, string> = {
  kvm: 'Hardware virtualization',
  confinement: 'A separate user and mount namespace for each guest',
  cgroup: 'Resource limits',
  'vhost-net': 'Packet forwarding in the kernel',
  multiqueue: 'A network queue for each vCPU',
  iothread: 'Separate threads for disks',
  'direct-io': 'Disks bypass the host’s page cache',
  balloon: 'Freed memory returns to the host',
  watchdog: 'Watchdog device',
  pvpanic: 'Reports of kernel panics',
  'hyper-v': 'Hyper-V enlightenments for Windows',
};

export function Host({ node }: { node: Vmc['Node'] }) {
  const isStandalone = useIsStandalone();
  const query = useQuery({
    queryKey: ['node-host', node.name],
    queryFn: () => unwrap(vmc.GET('/v1/nodes/{node}/host', { params: nodeParams(node.name) })),
  });
  return (
    <Loaded query={query}>
      {(host) => (
        <>
          <Card>
            <Properties
              items={[
                ['Architecture', node.architecture],
                [
                  'Accelerator',
                  <Message
                    text={`${ACCELERATORS[node.accelerator] ?? node.accelerator}: ${node.accelerator_reason}`}
                  />,
                ],
                ['Hypervisors', node.hypervisors?.map((name) => HYPERVISORS[name] ?? name).join(', ')],
                ['QEMU', host.qemu_version],
                ['CPU vendor', host.cpu_vendor],
                ['Cluster CPU baseline', host.cluster_cpu_baseline],
                ['UEFI', yesNo(host.agent_features.includes('uefi'))],
                ['Secure Boot', yesNo(host.agent_features.includes('secure_boot'))],
                ['Virtual TPM', yesNo(host.agent_features.includes('tpm'))],
              ]}
            />
          </Card>
          {!isStandalone && <OperatingSystem node={node.name} />}
          <Section
            title="Optional features"
            description={
              <>
                Guests get each one that is available. See <DocsLink page="guides/hosts">what they need</DocsLink>.
              </>
            }
          >
            <Table
              label="optional features"
              rows={host.features}
              searchable={false}
              rowKey={(feature) => feature.name}
              empty={{ title: 'The agent reports none' }}
              columns={[
                { header: 'Feature', value: ({ name }) => FEATURES[name] ?? name },
                {
                  header: 'Status',
                  cell: (feature) =>
                    feature.available ? <Badge tone="success">available</Badge> : <Badge>unavailable</Badge>,
                },
                { header: 'Reason', secondary: true, cell: ({ reason }) => reason && <Message text={reason} /> },
              ]}
            />
          </Section>
        </>
      )}
    </Loaded>
  );
}

function OperatingSystem({ node }: { node: string }) {
  const query = useQuery({
    queryKey: ['node-os', node],
    queryFn: () => unwrap(kindling.GET('/v1/machines/{node}/os', { params: nodeParams(node) })),
  });
  // Further agents on one machine are not machines of their own.
  if (isKind(query.error, 'not_found')) return null;
  return (
    <Card title="Operating system">
      <Loaded query={query}>
        {(os) => (
          <Properties
            items={[
              ['Kernel', os.kernel],
              ['Image', os.running ?? 'Not installed by Hearth'],
              !!os.running && ['Spare slot', os.spare],
              !!os.running && ['Update', os.failure ?? os.activity],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
