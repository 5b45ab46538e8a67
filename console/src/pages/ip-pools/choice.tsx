// Choosing a pool and an address, for floating IPs and load balancers.
import { useQuery } from '@tanstack/react-query';
import { FieldRow, LinkButton, Notice, TextField } from '../../kit';
import { NameSelect, poolsQuery } from '../shared';

type Bound = { value: string; onChange: (value: string) => void };

export function AddressFields({ project, pool, address }: { project: string; pool: Bound; address: Bound }) {
  const query = useQuery(poolsQuery(project));
  const implied = query.data?.length === 1 ? query.data[0] : query.data?.find((one) => one.default);
  return (
    <FieldRow>
      <NameSelect
        label="Pool"
        query={query}
        optional={address.value ? 'That of the address' : implied && `Default (${implied.name})`}
        {...pool}
      />
      <TextField label="Address" placeholder="The lowest free one" {...address} />
    </FieldRow>
  );
}

/** Renders nothing if the project has a pool. */
export function NoPool({ project }: { project: string }) {
  if (useQuery(poolsQuery(project)).data?.length !== 0) return null;
  return (
    <Notice
      title="No IP pool is available"
      action={
        <LinkButton small to="/ip-pools" permission="vmc.ippool.set" scope="root">
          Set one up
        </LinkButton>
      }
    >
      <p>External addresses come from pools that a cluster administrator creates.</p>
    </Notice>
  );
}
