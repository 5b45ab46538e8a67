/** Shows, on request, whose access a change of policy would alter. */
export function Simulation({ change }: { change: Aegis['Trial'] }) {
  const subjectName = useSubjectName();
  const { data, error, refetch, isFetching } = useQuery({ queryKey: ['simulation', change], queryFn: () => unwrap(aegis.POST('/v1/simulate', { body: { changes: [change] } })), enabled: false, gcTime: 0 });
  if (!data) return <div><Button small busy={isFetching} onClick={() => void refetch()}>Preview the effect</Button>{error && <ErrorText error={error} />}</div>;
  return <>
    <Notice title={`${data.complete ? '' : 'More than '}${plural(data.differences.length, 'decision')} would change`} />
    <Diff lines={data.differences.map(({ allowed, subject, action, on }) => `${allowed ? '+' : '-'} ${subjectName(subject)}: ${action} on ${on}`)} />
  </>;
}
