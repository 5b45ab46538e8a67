// Upgrades and OS updates. The console uploads the files and starts the rollout, which the cluster then carries out.
import { kindling, serviceUrl, unwrap, upload, type Kindling } from '../../api/client';

export type Machine = Kindling['Machine'];

export const releaseName = (release: string) =>
  release === 'installed' ? 'the installed package' : `build ${release}`;

const paramsOf = ({ node }: Machine) => ({ path: { node } });

export const releasesOf = (machine: Machine) =>
  unwrap(kindling.GET('/v1/machines/{node}/releases', { params: paramsOf(machine) }));

export const osOf = (machine: Machine) => unwrap(kindling.GET('/v1/machines/{node}/os', { params: paramsOf(machine) }));

/** The machines that have joined, control-plane nodes first. */
export const inUpgradeOrder = (machines: Machine[]) =>
  machines.filter(({ address }) => address).toSorted((a, b) => Number(!!a.compute_only) - Number(!!b.compute_only));

/** The first 16 hexadecimal digits of the binary's SHA-256. */
export async function releaseOf(program: Blob): Promise<string> {
  const digest = new DataView(await crypto.subtle.digest('SHA-256', await program.arrayBuffer()));
  return digest.getBigUint64(0).toString(16).padStart(16, '0');
}

export interface Upload {
  file: File;
  release: string;
}

interface Progress {
  signal: AbortSignal;
  report: (step: string) => void;
}

function sendRelease({ node }: Machine, { file, release }: Upload, { signal, report }: Progress) {
  const onProgress = (part: number) => report(`Uploading ${file.name} to ${node}: ${Math.round(part * 100)}%`);
  return upload(serviceUrl('kindling', `/v1/machines/${node}/releases/${release}`), file, { signal, onProgress });
}

export const startRollout = (body: Kindling['RolloutRequest']) => kindling.POST('/v1/rollout', { body });

/** Uploads to one named machine, because a load balancer may send each request to another. */
export async function uploadAndStart(
  request: Kindling['RolloutRequest'],
  { machines: [source], uploads, ...progress }: { machines: Machine[]; uploads: Upload[] } & Progress,
) {
  if (!source) throw new Error('no machine has joined');
  for (const file of uploads) await sendRelease(source, file, progress);
  await startRollout({ ...request, source: source.node });
}
