import { Badge, type Tone } from '../../kit';
import type { Vm } from './vm';

type Observed = Pick<Vm, 'state' | 'paused' | 'moving_to' | 'state_reason'>;

const TONES: Partial<Record<string, Tone>> = {
  running: 'success',
  stopped: 'neutral',
  failed: 'danger',
  crashed: 'danger',
  unknown: 'warning',
  paused: 'warning',
};

export function stateName({ state, paused, moving_to, state_reason }: Observed): string {
  if (moving_to) return 'migrating';
  // The API reports a crashed VM that is not restarted as stopped; only the reason tells them apart.
  if (state === 'stopped' && state_reason?.endsWith('the restart policy is `never`')) return 'crashed';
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
