import { useQuery } from '@tanstack/react-query';
import { useState, type ReactNode } from 'react';
import { aegis, unwrap } from '../../api/client';
import { Badge, Button, Card, Equivalent, ErrorNotice, Properties, useForm, useSubmit } from '../../kit';
import { cli, flag } from '../../lib/command';
import { Chips, SuggestField } from '../shared';
import { Policies } from './Policies';
import { rolesQuery } from './queries';
import { nameOf, NO_SUBJECT, SubjectField, useSubjectName } from './SubjectField';

export function CheckAccess({ scope: on }: { scope: string }) {
  const { values, bind } = useForm({ action: '', subject: NO_SUBJECT });
  const { action } = values;
  const subject = nameOf(values.subject) && values.subject;
  const [result, setResult] = useState<[string, ReactNode][]>();
  const subjectName = useSubjectName();
  const known = [...new Set(useQuery(rolesQuery).data?.flatMap((role) => role.actions))].sort();
  const { busy, error, submit } = useSubmit(async () => {
    setResult(undefined);
    if (!subject) {
      const { items } = await unwrap(aegis.POST('/v1/search/who', { body: { action, on } }));
      return setResult([
        ['Permission', action],
        ['Allowed to', <Chips items={items.map(subjectName)} />],
      ]);
    }
    const { allowed, because, overruled } = await unwrap(aegis.POST('/v1/check', { body: { action, on, subject } }));
    setResult([
      ['Subject', subjectName(subject)],
      ['Permission', action],
      ['Decision', <Badge tone={allowed ? 'success' : 'danger'}>{allowed ? 'allowed' : 'denied'}</Badge>],
      ['Because of', because.length > 0 ? <Policies references={because} scope={on} /> : 'No role has it'],
      ['Overruled', <Policies references={overruled} scope={on} />],
    ]);
  });
  return (
    <>
      <Card>
        <form className="stack" onSubmit={submit}>
          <SuggestField
            label="Permission"
            required
            placeholder="vmc.vm.delete"
            suggestions={known}
            {...bind('action')}
          />
          <SubjectField optional="Leave it empty to list all who have the permission." {...bind('subject')} />
          <div>
            <Button type="submit" variant="primary" busy={busy}>
              Check
            </Button>
          </div>
          <Equivalent
            cli={cli('iam', subject ? 'explain' : 'who-can', action, flag('subject', subject), flag('on', on))}
          />
        </form>
      </Card>
      <ErrorNotice error={error} />
      <div role="status">
        {result && (
          <Card>
            <Properties items={result} />
          </Card>
        )}
      </div>
    </>
  );
}
