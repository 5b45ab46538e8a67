import { useQuery } from '@tanstack/react-query';
import { SelectField } from '../../kit';
import { offeredBridgesQuery } from '../shared';
import { networksQuery } from './queries';

interface NetworkFieldProps {
  project: string;
  /** The label of the empty choice. */
  placeholder: string;
  value: string;
  onChange: (network: string) => void;
}

/** The project's private networks, and the LANs that it is offered. */
export function NetworkField({ project, ...field }: NetworkFieldProps) {
  const own = useQuery(networksQuery(project)).data ?? [];
  const bridged = useQuery(offeredBridgesQuery(project)).data ?? [];
  const options = [
    ...own.map(({ name, subnet }) => ({ value: name, label: `${name} (private, ${subnet})` })),
    ...bridged.map(({ name, config }) => ({
      value: name,
      label: `${name} (LAN, ${config.addresses?.subnet ?? 'DHCP'})`,
    })),
  ];
  return <SelectField label="Network" options={options} {...field} />;
}
