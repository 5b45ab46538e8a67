import { useQuery } from '@tanstack/react-query';
import { aegis, unwrap, type Aegis } from '../../api/client';
import { Button, ErrorText, Notice } from '../../kit';
import { plural } from '../../lib/format';
import { Diff } from '../shared';
import { useSubjectName } from './SubjectField';

/** Shows, on request, whose access a change of policy would alter. */
export function Simulation({ change }: { change: Aegis['Trial'] }) {
  const subjectName = useSubjectName();
  const { data, error, refetch, isFetching } = useQuery({
    queryKey: ['simulation', change],
    queryFn: () => unwrap(aegis.POST('/v1/simulate', { body: { changes: [change] } })),
    enabled: false,
    gcTime: 0,
  });
  if (!data)
    return (
      <div>
        <Button small busy={isFetching} onClick={() => void refetch()}>
          Preview the effect
        </Button>
        {error && <ErrorText error={error} />}
      </div>
    );
  return (
    <>
      <Notice
        title={`${data.complete ? '' : 'More than '}${plural(data.differences.length, 'decision')} would change`}
      />
      <Diff
        lines={data.differences.map(
          ({ allowed, subject, action, on }) => `${allowed ? '+' : '-'} ${subjectName(subject)}: ${action} on ${on}`,
        )}
      />
    </>
  );
}
