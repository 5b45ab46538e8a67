type Pool = Vmc['StoragePool'];

/** The storage pools of one node or of all that are up; none for a user who may not list nodes. */
export function usePools(only?: string | null): QueryState<Pool[]> {
  const nodes = useQuery({ ...nodesQuery, enabled: useCan('root')('vmc.node.list'), refetchInterval: 30_000 });
  const chosen = nodes.data?.filter(({ name, state }) => (only ? name === only : state === 'ready'));
  const results = useQueries({
    queries: (chosen ?? []).map(({ name: node }) => ({
      queryKey: ['node-pools', node],
      queryFn: () => listAll((query) => vmc.GET('/v1/nodes/{node}/pools', { params: { path: { node }, query } })),
      staleTime: 10_000,
      refetchInterval: 30_000,
    })),
  });
  const isLoaded = chosen && results.every(({ isPending }) => !isPending);
  return { data: isLoaded ? results.flatMap(({ data }) => data ?? []) : undefined, error: nodes.error ?? results.find(({ error }) => error)?.error ?? null };
}

/** Pools and nodes can share a file system, which counts once. */
export function storageTotals(pools: Pool[]) {
  const measured = pools.filter((pool) => pool.used_bytes != null);
  const distinct = [...new Map(measured.map((pool) => [pool.file_system ?? `${pool.node}/${pool.name}`, pool])).values()];
  return { used: sum(distinct, (pool) => pool.used_bytes ?? 0), total: sum(distinct, (pool) => pool.total_bytes), allocated: sum(pools, (pool) => pool.allocated_bytes) };
}

/** What the scheduler may allocate, including overcommit. */
export const vcpuCapacity = (node: Vmc['Node']) => node.vcpus_allocatable ?? node.vcpus;
export const memoryCapacity = (node: Vmc['Node']) => node.memory_bytes_allocatable ?? node.memory_bytes;
