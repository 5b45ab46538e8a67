import { ChevronDown } from 'lucide-react';
import type { Vmc } from '../../api/client';
import { Button, Card, Copyable, Labels, Link, Loaded, Menu, Message, Properties, Time, useCan } from '../../kit';
import { formatBytes, sentence } from '../../lib/format';
import { Mono, UsageCard } from '../shared';
import { Connect } from './Connect';
import { commandLine } from './containerForm';
import { editVm } from './dialogs';
import { guestActions, useGuest } from './guest';
import { HardwareDialog } from './HardwareDialog';
import { Placement, useExplanation } from './Placement';
import type { Vm } from './vm';

const onOff = (value?: boolean | null) => (value ? 'On' : 'Off');

export function Summary({ vm }: { vm: Vm }) {
  const { settings, platform } = vm;
  const seesNodes = useCan('root')('vmc.node.list');
  const canExplain = useCan()('vmc.vm.create');
  const firmware = [
    (settings?.firmware ?? 'bios').toUpperCase(),
    settings?.secure_boot && 'Secure Boot',
    settings?.tpm && 'TPM 2.0',
  ];
  return (
    <div className="vm-summary">
      <Connect vm={vm} />
      {vm.state === 'running' && <UsageCard usage={vm.usage} />}
      {vm.container && <Container container={vm.container} />}
      <Card title="Details">
        <Properties
          items={[
            !!vm.description && ['Notes', <span className="prose">{vm.description}</span>],
            ['Image', vm.image],
            !!vm.kernel && ['Kernel', vm.kernel],
            ['Node', vm.node && seesNodes ? <Link to={`/nodes/${vm.node}`}>{vm.node}</Link> : vm.node],
            !!vm.moving_to && ['Migrating to', vm.moving_to],
            ['Labels', <Labels labels={vm.labels} />],
            ['Created', <Time value={vm.created_at} />],
            ['Last started', <Time value={vm.started_at} />],
            !!vm.expires_at && ['Expires', new Date(vm.expires_at).toLocaleString()],
            ['ID', <Copyable text={vm.id} />],
          ]}
        />
      </Card>
      <Card
        title="Configuration"
        actions={
          <Button small permission="vmc.vm.update" onClick={() => editVm(vm, HardwareDialog)}>
            Edit hardware
          </Button>
        }
      >
        <Properties
          items={[
            ['vCPUs', [vm.vcpus, platform?.cpu_model].filter(Boolean).join(' × ')],
            ['Memory', formatBytes(vm.memory_bytes)],
            ['Root disk', formatBytes(vm.disk_bytes)],
            !vm.kernel && ['Firmware', firmware.filter(Boolean).join(', ')],
            [
              'Machine',
              [platform?.machine_type, vm.accelerator === 'tcg' ? 'emulated' : vm.accelerator?.toUpperCase()]
                .filter(Boolean)
                .join(', '),
            ],
            !!settings?.huge_pages && ['Huge pages', settings.huge_pages],
            !!settings?.pinned_cpus && ['Pinned vCPUs', onOff(true)],
            !!settings?.devices?.length && ['Passthrough devices', settings.devices.join(', ')],
            ['Disk bus and NIC', `${settings?.disk_bus ?? 'virtio'}, ${settings?.nic_model ?? 'virtio'}`],
            !vm.kernel && ['Boot order', (settings?.boot_order ?? ['disk', 'cdrom']).join(', ')],
            ['Restart policy', vm.restart ?? 'on-failure'],
            ['High availability', onOff(vm.ha)],
            ['Deletion protection', onOff(settings?.deletion_protection)],
            !!vm.groups?.length && ['Placement groups', vm.groups.join(', ')],
          ]}
        />
      </Card>
      {vm.state === 'running' && <Guest vm={vm} />}
      {canExplain && <PlacementCard vm={vm} />}
    </div>
  );
}

function Container({ container }: { container: Vmc['ContainerDetails'] }) {
  const mounts = container.mounts?.map(
    ({ volume, path, read_only }) => `${volume} at ${path}${read_only ? ' (read-only)' : ''}`,
  );
  return (
    <Card title="Container">
      <Properties
        items={[
          ['Command', <Mono>{commandLine(container.command)}</Mono>],
          ['User', container.user || 'root'],
          ['Working directory', container.working_dir || '/'],
          ['Environment', container.env_names?.join(', ')],
          ['Mounts', mounts?.join(', ')],
        ]}
      />
    </Card>
  );
}

function Guest({ vm }: { vm: Vm }) {
  const query = useGuest(vm);
  return (
    <Card
      title="Guest"
      actions={
        <Menu actions={guestActions(vm)}>
          <Button small icon={ChevronDown}>
            Guest actions
          </Button>
        </Menu>
      }
    >
      <Loaded query={query}>
        {(guest) => (
          <Properties
            items={[
              ['Boot', guest.boot_failure ?? guest.boot],
              ['Guest agent', guest.agent.replace('_', ' ')],
              ['Host name', guest.hostname],
              ['Operating system', guest.os_name],
              ['Kernel', guest.kernel],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function PlacementCard({ vm }: { vm: Vm }) {
  const query = useExplanation(vm);
  const failover = query.data?.restart_elsewhere;
  return (
    <Card
      title="Placement"
      description={failover && <Message text={sentence(`Failover to another node: ${failover}`)} />}
    >
      <Loaded query={query}>{(explanation) => <Placement explanation={explanation} />}</Loaded>
    </Card>
  );
}
