import { queryOptions } from '@tanstack/react-query';
import { listAll, unwrap, vmc, type Vmc } from '../../api/client';

/** As the CLI spells it. */
export const deviceText = ({ node, addresses }: Vmc['MappedDevice']) => `${node}=${addresses.join(',')}`;

export const hostDevicesQuery = queryOptions({
  queryKey: ['host-devices'],
  async queryFn() {
    const nodes = await listAll((query) => vmc.GET('/v1/nodes', { params: { query } }));
    const ofNode = async (node: string) => {
      const { devices = [] } = await unwrap(vmc.GET('/v1/nodes/{node}/host', { params: { path: { node } } }));
      return devices.map((device) => {
        const group =
          device.iommu_group == null ? [device] : devices.filter((other) => other.iommu_group === device.iommu_group);
        return {
          ...device,
          node,
          addresses: group.map(({ address }) => address),
          isUsable: group.every((one) => !one.unavailable),
        };
      });
    };
    return (await Promise.all(nodes.map(({ name }) => ofNode(name)))).flat();
  },
});
