/** The pools of one node, or of all. */
export function PoolTable({ node }: { node?: string }) {
  return <Table label="storage pools" query={usePools(node)} searchable={!node} rowKey={(pool) => `${pool.node}/${pool.name}`} empty={{ title: 'No storage pools' }}
    columns={[
      { header: 'Pool', filter: true, value: (pool) => pool.name },
      { header: 'Node', filter: true, value: (pool) => pool.node },
      { header: 'File system', width: '30%', cell: ({ error, used_bytes, total_bytes }) => used_bytes == null ? <Message text={error ?? 'unknown'} /> : <Meter label={`${formatBytes(total_bytes - used_bytes)} free`} value={used_bytes} max={total_bytes} text={`${formatBytes(used_bytes)} of ${formatBytes(total_bytes)} used`} /> },
      { header: 'Allocated', secondary: true, align: 'right', value: (pool) => pool.allocated_bytes, cell: (pool) => formatBytes(pool.allocated_bytes) },
      { header: 'Directory', secondary: true, cell: (pool) => <Mono>{pool.path}</Mono> },
    ]} />;
}
