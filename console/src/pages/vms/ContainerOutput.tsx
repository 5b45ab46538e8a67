import { useQuery } from '@tanstack/react-query';
import { useLayoutEffect, useRef, useState } from 'react';
import { unwrap, vmc } from '../../api/client';
import { Badge, Button, Card, Loaded } from '../../kit';
import { OutputText } from '../../lib/output';
import { openSettings } from '../shared';
import { about, type Vm } from './vm';

const POLL_MS = 2000;
/** A node keeps 4 MiB, and a response has about 1 MiB. */
const MAX_REQUESTS_PER_POLL = 5;
/** The distance from the end within which the view follows new output. */
const FOLLOW_PX = 24;

function useOutput(vm: Vm) {
  const [reader] = useState(() => ({ output: new OutputText(), offset: 0 }));
  return useQuery({
    queryKey: ['container-output', vm.id, vm.started_at],
    refetchInterval: POLL_MS,
    gcTime: 0,
    async queryFn({ signal }) {
      for (let requests = 1; ; requests++) {
        const params = { ...about(vm).params, query: { offset: reader.offset } };
        const piece = await unwrap(vmc.GET('/v1/projects/{project}/vms/{vm}/output', { params, signal }));
        // A query that was cancelled must not add what its successor reads again.
        signal.throwIfAborted();
        reader.output.append(piece);
        reader.offset = piece.next_offset;
        if (piece.next_offset >= piece.end_offset || requests === MAX_REQUESTS_PER_POLL) {
          const { text, isPartial } = reader.output;
          return { text, isPartial, exitCode: piece.exit_code, endingSignal: piece.signal };
        }
      }
    },
  });
}

function sendSignal(vm: Vm) {
  openSettings<{ signal: string }>({
    title: `Send a signal to ${vm.name}`,
    submitLabel: 'Send',
    settings: { signal: { label: 'Signal', placeholder: 'SIGHUP', hint: 'A name or a number.', required: true } },
    cli: () => undefined,
    onSubmit: ({ values }) => vmc.POST('/v1/projects/{project}/vms/{vm}/signal', { ...about(vm), body: values }),
  });
}

/** Give it a `key` that changes when the VM starts, so that it reads from the beginning. */
export function ContainerOutput({ vm }: { vm: Vm }) {
  const query = useOutput(vm);
  const { exitCode, endingSignal, isPartial } = query.data ?? {};
  return (
    <Card
      title="Output"
      description={isPartial && 'Earlier output is not shown.'}
      actions={
        <>
          {exitCode != null && <Badge tone={exitCode === 0 ? 'success' : 'danger'}>Exit code {exitCode}</Badge>}
          {endingSignal != null && <Badge tone="danger">Ended by signal {endingSignal}</Badge>}
          {vm.state === 'running' && (
            <Button small permission="vmc.vm.exec" onClick={() => sendSignal(vm)}>
              Send signal
            </Button>
          )}
        </>
      }
    >
      <Loaded query={query}>{({ text }) => (text ? <Log text={text} /> : <p className="muted">No output.</p>)}</Loaded>
    </Card>
  );
}

function Log({ text }: { text: string }) {
  const view = useRef<HTMLPreElement>(null);
  const isFollowing = useRef(true);
  useLayoutEffect(() => {
    if (isFollowing.current) view.current?.scrollTo({ top: view.current.scrollHeight });
  }, [text]);
  return (
    <pre
      ref={view}
      className="container-output"
      tabIndex={0}
      onScroll={({ currentTarget: { scrollHeight, scrollTop, clientHeight } }) => {
        isFollowing.current = scrollHeight - scrollTop - clientHeight < FOLLOW_PX;
      }}
    >
      {text}
    </pre>
  );
}
