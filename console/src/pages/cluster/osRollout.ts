// A rolling OS update, as `hearth metal os update` does it. Each node decides about its own trial boot, so the rollout
// can stop at any point and be started again.
import { kindling, listAll, unwrap, vmc } from '../../api/client';
import { unlessMissing } from '../../api/versions';
import { plural } from '../../lib/format';
import { setMaintenance, updateNode } from '../nodes/forms';
import type { OsImage } from './osImage';
import { paramsOf, retry, sendRelease, waitForOthers, type Machine, type Progress } from './rollout';

/** For staging, or for two shutdowns and boots. The health timeout is added. */
const STEP_TIMEOUT_MS = 3_600_000;
/** For the API to return after a reboot. */
const API_TIMEOUT_MS = 600_000;
const MIGRATIONS_TIMEOUT_MS = 4 * 3_600_000;

interface OsRollout extends Progress {
  /** All machines of the cluster. */
  machines: Machine[];
  target: string;
  /** Absent for a rollback, whose image is in the spare slots. */
  image?: OsImage;
  restartVms: boolean;
  healthTimeoutS: number;
}

export const osOf = (machine: Machine) => unwrap(kindling.GET('/v1/machines/{node}/os', { params: paramsOf(machine) }));

const hostOf = (machine: Machine) => unlessMissing(unwrap(vmc.GET('/v1/nodes/{node}', { params: paramsOf(machine) })));

/** Waits for the end of the node's current step, through its reboots. */
const waitUntilIdle = (machine: Machine, { signal, healthTimeoutS }: OsRollout) =>
  retry(STEP_TIMEOUT_MS + healthTimeoutS * 1000, signal, async () => {
    const os = await osOf(machine);
    if (os.activity !== 'idle')
      throw new Error(
        `\`${machine.node}\` has not finished its update; after a power cycle it boots its previous image`,
      );
    return os;
  });

async function stage(machine: Machine, rollout: OsRollout) {
  const [{ node }, { image, target, signal, report }] = [machine, rollout];
  if (!image) throw new Error(`\`${node}\` does not have image ${target}; install it with Update OS`);
  for (const { release, file } of image.uploads) await sendRelease(machine, release, file, rollout);
  report(`Unpacking the image on ${node}…`);
  await kindling.POST('/v1/machines/{node}/os', { params: paramsOf(machine), body: { stage: image.signed }, signal });
  const { spare, failure } = await waitUntilIdle(machine, rollout);
  if (spare !== target) throw new Error(`\`${node}\` keeps its image: ${failure ?? 'unpacking was interrupted'}`);
}

async function drain(machine: Machine, { restartVms, signal, report }: OsRollout) {
  const { node } = machine;
  await updateNode(node, { draining: true });
  const staying = await retry(MIGRATIONS_TIMEOUT_MS, signal, async () => {
    const vms = await listAll((query) => vmc.GET('/v1/nodes/{node}/vms', { params: { ...paramsOf(machine), query } }));
    const leaving = vms.filter(({ stays }) => !stays).length;
    if (leaving === 0) return vms;
    report(`Migrating ${plural(leaving, 'VM')} away from ${node}…`);
    throw new Error(`\`${node}\` was not drained in time; its page shows the VMs that are left`);
  });
  const [first] = staying;
  if (first && !restartVms)
    throw new Error(
      `\`${node}\` was not rebooted, because ${plural(staying.length, 'VM')} cannot leave it (${first.project}/${first.name}: ${first.stays}). Move them, or select “Restart VMs that cannot migrate”`,
    );
}

async function endMaintenance(machine: Machine, { signal, report }: OsRollout) {
  const { node } = machine;
  report(`Returning VMs to ${node}…`);
  await retry(API_TIMEOUT_MS, signal, async () => {
    if ((await hostOf(machine))?.state !== 'ready')
      throw new Error(`\`${node}\` is not ready, and stays in maintenance`);
    await setMaintenance(node, false);
  });
  await retry(MIGRATIONS_TIMEOUT_MS, signal, async () => {
    const { state } = await unwrap(vmc.GET('/v1/nodes/{node}/maintenance', { params: paramsOf(machine) }));
    if (state === 'returning') throw new Error(`the VMs of \`${node}\` have not all returned; see its page`);
  });
}

/** Drains the node, tries the image, and brings the VMs back, whichever image the node ends up with. */
async function reboot(machine: Machine, rollout: OsRollout) {
  const [{ node }, { machines, target, restartVms, healthTimeoutS, signal, report }] = [machine, rollout];
  const members = machines.filter(({ compute_only }) => !compute_only).length;
  if (!machine.compute_only && members < 3 && machines.length > 1 && !restartVms)
    throw new Error(
      `while \`${node}\` reboots there is no quorum, so the other nodes would kill their HA guests. Stop any HA VMs, then select “Restart VMs that cannot migrate”`,
    );
  await waitForOthers(machines, machine, signal);
  const host = await hostOf(machine);
  signal.throwIfAborted();
  if (host?.schedulable) await setMaintenance(node, true);
  let refusal: unknown;
  try {
    if (host) await drain(machine, rollout);
    // Again, because a drain can take hours.
    await waitForOthers(machines, machine, signal);
    report(`Rebooting ${node}…`);
    const boot = { image: target, health_timeout_s: healthTimeoutS };
    await kindling.POST('/v1/machines/{node}/os', { params: paramsOf(machine), body: { boot }, signal });
  } catch (error) {
    // The response may have been lost in the reboot.
    refusal = error;
  }
  const { running, failure } = await waitUntilIdle(machine, rollout);
  if (host?.schedulable) await endMaintenance(machine, rollout);
  if (running !== target)
    throw refusal ?? new Error(`\`${node}\` fell back to image ${running}, and the update has stopped: ${failure}`);
}

/** Returns the nodes that were already cordoned, and stay so. */
export async function rollOutOs(chosen: Machine[], rollout: OsRollout): Promise<string[]> {
  // A node that is down stops the rollout before any other reboots.
  await Promise.all(chosen.map(osOf));
  const cordoned = [];
  for (const machine of chosen) {
    rollout.report(`Checking ${machine.node}…`);
    const { running, spare } = await waitUntilIdle(machine, rollout);
    if (running !== rollout.target) {
      if (spare !== rollout.target) await stage(machine, rollout);
      await reboot(machine, rollout);
    }
    if ((await hostOf(machine))?.schedulable === false) cordoned.push(machine.node);
  }
  return cordoned;
}
