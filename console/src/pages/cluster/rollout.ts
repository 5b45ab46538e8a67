// A rolling upgrade, as `hearth cluster upgrade` does it. Each machine rolls back by itself if its trial fails, so the
// rollout can stop at any point and be started again.
import { kindling, serviceUrl, unwrap, upload, type Kindling } from '../../api/client';
import { isKind } from '../../api/errors';

export type Machine = Kindling['Machine'];

const HEALTH_TIMEOUT_MS = 30_000;
const TRIAL_TIMEOUT_MS = 30 * 60_000;

export const releaseName = (release: string) =>
  release === 'installed' ? 'the installed package' : `build ${release}`;

export const paramsOf = ({ node }: Machine) => ({ path: { node } });

export const releasesOf = (machine: Machine) =>
  unwrap(kindling.GET('/v1/machines/{node}/releases', { params: paramsOf(machine) }));

/** The machines that have joined, control-plane nodes first, so that no agent is newer than its servers. */
export const inUpgradeOrder = (machines: Machine[]) =>
  machines.filter(({ address }) => address).toSorted((a, b) => Number(!!a.compute_only) - Number(!!b.compute_only));

/** The first 16 hexadecimal digits of the binary's SHA-256. */
export async function releaseOf(program: Blob): Promise<string> {
  const digest = new DataView(await crypto.subtle.digest('SHA-256', await program.arrayBuffer()));
  return digest.getBigUint64(0).toString(16).padStart(16, '0');
}

export async function retry<T>(timeoutMs: number, signal: AbortSignal, attempt: () => Promise<T>): Promise<T> {
  const deadline = Date.now() + timeoutMs;
  for (;;) {
    signal.throwIfAborted();
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline || isKind(error, 'permission_denied') || isKind(error, 'unauthenticated')) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

/** The quorum must do without `next`, so every other control-plane node must be ready. */
async function checkOthers(machines: Machine[], next: Machine) {
  for (const machine of machines.filter((one) => one !== next && !one.compute_only)) {
    const { unready } = await releasesOf(machine);
    if (unready.length > 0)
      throw new Error(
        `${next.node} was not restarted, because these are not ready on ${machine.node}: ${unready.join(', ')}`,
      );
  }
}

/** Fails if the release cannot read the cluster's records. */
export async function checkRecords(release: string): Promise<void> {
  const params = { path: { release } };
  const { unreadable } = await unwrap(kindling.GET('/v1/releases/{release}/compatibility', { params }));
  const blocking = unreadable.filter(({ blocks }) => blocks);
  const lines = blocking.map(({ description, fix }) => `${description}: ${fix}`);
  if (lines.length > 0) throw new Error(`${releaseName(release)} cannot read ${lines.join('. Nor ')}`);
}

export interface Progress {
  signal: AbortSignal;
  report: (step: string) => void;
}

export const waitForOthers = (machines: Machine[], next: Machine, signal: AbortSignal) =>
  retry(HEALTH_TIMEOUT_MS, signal, () => checkOthers(machines, next));

export function sendRelease({ node }: Machine, release: string, file: File, { signal, report }: Progress) {
  const onProgress = (part: number) => report(`Uploading ${file.name} to ${node}: ${Math.round(part * 100)}%`);
  return upload(serviceUrl('kindling', `/v1/machines/${node}/releases/${release}`), file, { signal, onProgress });
}

interface Rollout extends Progress {
  machines: Machine[];
  release: string;
  /** Absent for a rollback, whose release the machines still have. */
  program?: File;
}

export async function rollOut({ machines, release, program, signal, report }: Rollout): Promise<void> {
  for (const machine of machines) {
    const { node } = machine;
    report(`Checking ${node}…`);
    if ((await retry(HEALTH_TIMEOUT_MS, signal, () => releasesOf(machine))).running === release) continue;
    if (program) await sendRelease(machine, release, program, { signal, report });
    await waitForOthers(machines, machine, signal);
    report(`Restarting the services of ${node}…`);
    await kindling.POST('/v1/machines/{node}/releases', { params: paramsOf(machine), body: { release }, signal });
    // The machine does not answer until its trial has ended.
    const { running, failure } = await retry(TRIAL_TIMEOUT_MS, signal, () => releasesOf(machine));
    if (running !== release)
      throw new Error(`${node} rolled back to ${releaseName(running)}, and the rollout has stopped: ${failure}`);
  }
}
