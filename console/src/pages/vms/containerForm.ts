// The values of Create VM that only a container has, and the request and command that they stand for.
import type { Vmc } from '../../api/client';
import { cli, flag, shellQuote, type Word } from '../../lib/command';
import { lines, pairs, splitPair } from '../shared';

export interface ContainerForm {
  entrypoint: string;
  /** One argument per line. */
  command: string;
  /** One `NAME=VALUE` per line. */
  env: string;
  user: string;
  workingDir: string;
  hypervisor: 'microvm' | 'firecracker';
  mounts: Required<Vmc['Mount']>[];
}

export const EMPTY_CONTAINER: ContainerForm = {
  entrypoint: '',
  command: '',
  env: '',
  user: '',
  workingDir: '',
  hypervisor: 'microvm',
  mounts: [],
};

/** A command as it would be typed in a shell. */
export const commandLine = (words: string[] = []) => words.map(shellQuote).join(' ');

export function containerRequest(form: ContainerForm): Vmc['Container'] {
  const [entrypoint, command, env] = [form.entrypoint.trim(), lines(form.command), lines(form.env)];
  return {
    entrypoint: entrypoint ? [entrypoint] : undefined,
    command: command.length > 0 ? command : undefined,
    env: env.length > 0 ? Object.fromEntries(env.map(splitPair)) : undefined,
    user: form.user.trim() || undefined,
    working_dir: form.workingDir.trim() || undefined,
    mounts: form.mounts.length > 0 ? form.mounts : undefined,
  };
}

/** Whether `hearth run` has an option for each part of the request. */
export const canRun = (vm: Vmc['VmCreate']) =>
  vm.start &&
  ![vm.description, vm.pool, vm.nics, vm.groups?.length, vm.ha].some(Boolean) &&
  ![vm.features, vm.architecture, vm.one_numa_cell].some(Boolean) &&
  Object.values(vm.settings ?? {}).every((value) => value === undefined);

/** `flags` are those that `hearth run` has in common with `hearth vm create`. */
export function runCommand(project: string, { name, image, container, hypervisor }: Vmc['VmCreate'], flags: Word) {
  return cli(
    ['run', image, '--detach'],
    flag('name', name || 'NAME'),
    flag('entrypoint', container?.entrypoint),
    flag('env', pairs(Object.entries(container?.env ?? {}))),
    flag('user', container?.user),
    flag('workdir', container?.working_dir),
    flag(
      'volume',
      container?.mounts?.map(({ volume, path, read_only }) => `${volume}:${path}${read_only ? ':ro' : ''}`),
    ),
    flag('hypervisor', hypervisor),
    flags,
    flag('project', project),
    container?.command && ['--', container.command],
  );
}
