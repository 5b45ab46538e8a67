import { useQuery } from '@tanstack/react-query';
import { Cpu, Plus } from 'lucide-react';
import { listAll, vmc, type Vmc } from '../../api/client';
import { Button, Page, Section, Table, type Actions } from '../../kit';
import { cli } from '../../lib/command';
import { Chips, openConfirm, openForm } from '../shared';
import { MappingForm } from './MappingForm';
import { deviceText, hostDevicesQuery } from './queries';

const permission = 'vmc.node.update';

function actions(existing: Vmc['DeviceMapping']): Actions {
  const { name } = existing;
  const remove = () =>
    openConfirm({
      title: `Delete device mapping ${name}`,
      submitLabel: 'Delete mapping',
      loses: [`The mapping ${name} and its settings`],
      cli: cli('device', 'delete', name),
      onSubmit: () => vmc.DELETE('/v1/device-mappings/{mapping}', { params: { path: { mapping: name } } }),
    });
  return [
    { label: 'Edit', permission, run: () => editCurrent(vmc.GET('/v1/device-mappings/{mapping}', { params: { path: { mapping: existing.name } } }), (current) => openForm(MappingForm, { existing: current })) },
    { label: 'Delete', permission, danger: true, run: remove },
  ];
}

export function Devices() {
  const mappings = useQuery({
    queryKey: ['device-mappings'],
    queryFn: () => listAll((query) => vmc.GET('/v1/device-mappings', { params: { query } })),
  });
  return (
    <Page
      title="Passthrough"
      actions={
        <Button variant="primary" icon={Plus} permission={permission} onClick={() => openForm(MappingForm, {})}>
          Create device mapping
        </Button>
      }
    >
      <Table
        label="device mappings"
        query={mappings}
        rowKey={({ name }) => name}
        rowActions={actions}
        empty={{
          icon: Cpu,
          title: 'No device mappings',
          description: 'A mapping offers PCI, GPU or USB devices to projects under a name.',
        }}
        columns={[
          { header: 'Name', value: ({ name }) => name },
          { header: 'Free', value: ({ free, total }) => `${free} of ${total}` },
          {
            header: 'Devices',
            secondary: true,
            cell: ({ config, states }) => (
              <Chips items={config.devices?.map((device, index) => `${deviceText(device)}: ${states[index]}`)} />
            ),
          },
          {
            header: 'Projects',
            secondary: true,
            cell: ({ config }) => (config.all_projects ? 'All' : <Chips items={config.projects} />),
          },
        ]}
      />
      <Section title="Devices of the nodes" description="All devices of an IOMMU group go to the same VM.">
        <Table
          label="devices"
          query={useQuery(hostDevicesQuery)}
          rowKey={({ node, address }) => `${node}=${address}`}
          empty={{ title: 'No node reports a PCI or USB device' }}
          columns={[
            { header: 'Node', filter: true, value: ({ node }) => node },
            { header: 'Address', value: ({ address }) => address },
            { header: 'Device', secondary: true, value: ({ description, id }) => `${description} [${id}]` },
            { header: 'IOMMU group', secondary: true, value: (device) => device.iommu_group },
            { header: 'Unavailable because', secondary: true, value: ({ unavailable }) => unavailable },
          ]}
        />
      </Section>
    </Page>
  );
}
