import { Badge, type Tone } from '../../kit';
import type { Vm } from './vm';

type Observed = Pick<Vm, 'state' | 'paused' | 'moving_to' | 'state_reason' | 'crashed'>;

const TONES: Partial<Record<string, Tone>> = {
  running: 'success',
  stopped: 'neutral',
  failed: 'danger',
  crashed: 'danger',
  unknown: 'warning',
  paused: 'warning',
};

export function stateName({ state, paused, moving_to, state_reason, crashed }: Observed): string {
  if (moving_to) return 'migrating';
  // Servers up to release 42771329 send no `crashed`, and say it only in the text.
  if (state === 'stopped' && (crashed ?? state_reason?.endsWith('the restart policy is `never`'))) return 'crashed';
  return paused && state === 'running' ? 'paused' : state;
}

/** Transitions are `info`. */
export const stateTone = (vm: Observed): Tone => TONES[stateName(vm)] ?? 'info';

export function VmState({ vm }: { vm: Observed }) {
  const tone = stateTone(vm);
  return (
    <Badge tone={tone} dot busy={tone === 'info'}>
      {stateName(vm)}
    </Badge>
  );
}
