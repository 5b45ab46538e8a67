import { Badge, type Tone } from '../../kit';
import type { Vm } from './vm';

type Observed = Pick<Vm, 'state' | 'paused' | 'moving_to'>;

const TONES: Partial<Record<string, Tone>> = {
  running: 'success',
  stopped: 'neutral',
  failed: 'danger',
  unknown: 'warning',
  paused: 'warning',
};

export function stateName({ state, paused, moving_to }: Observed): string {
  if (moving_to) return 'migrating';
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
