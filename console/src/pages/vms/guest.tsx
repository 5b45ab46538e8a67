// What the guest agent does: commands, files and passwords.
import { useQuery } from '@tanstack/react-query';
import { useState } from 'react';
import { request, serviceUrl, unwrap, vmc, type Vmc } from '../../api/client';
import {
  CodeBlock,
  FileField,
  FormDialog,
  Properties,
  TextArea,
  TextField,
  toast,
  useForm,
  type Actions,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { downloadFile, NewPasswordFields, openDetails, openForm, useTransfer, Warnings } from '../shared';
import type { VmDialogProps } from './dialogs';
import { about, command, type Vm } from './vm';

export const useGuest = (vm: Vm) =>
  useQuery({
    queryKey: ['vm', vm.id, 'guest'],
    queryFn: () => unwrap(vmc.GET('/v1/projects/{project}/vms/{vm}/guest', about(vm))),
    enabled: vm.state === 'running',
  });

const NEEDS_AGENT = 'The guest must run qemu-guest-agent.';
const isWindows = (vm: Vm) => vm.settings?.os === 'windows';
const fromBase64 = (text: string) =>
  new TextDecoder().decode(Uint8Array.from(atob(text), (char) => char.charCodeAt(0)));
const toBase64 = (text: string) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));
const fileUrl = ({ project, name }: Vm, path: string) =>
  serviceUrl('plasmavmc', `/v1/projects/${project}/vms/${name}/file?${new URLSearchParams({ path })}`);

/** Runs a command to its end. `signal` kills it. */
async function execute(vm: Vm, body: Vmc['ExecCreate'], signal?: AbortSignal) {
  let exec = await unwrap(vmc.POST('/v1/projects/{project}/vms/{vm}/exec', { ...about(vm), body }));
  const path = { ...about(vm).params.path, pid: exec.pid };
  while (exec.state === 'running' && !signal?.aborted) {
    exec = await unwrap(
      vmc.GET('/v1/projects/{project}/vms/{vm}/exec/{pid}', { params: { path, query: { wait_s: 2 } } }),
    );
  }
  if (exec.state === 'running') await vmc.DELETE('/v1/projects/{project}/vms/{vm}/exec/{pid}', { params: { path } });
  signal?.throwIfAborted();
  return exec;
}

function RunCommand({ vm, onClose }: VmDialogProps) {
  const [script, setScript] = useState('');
  const transfer = useTransfer();
  const program = isWindows(vm) ? ['cmd.exe', '/c', script] : ['/bin/sh', '-c', script];
  async function submit() {
    const exec = await transfer.run('The command is running…', (signal) => execute(vm, { command: program }, signal));
    const output = (text: string) => text && <CodeBlock text={fromBase64(text)} />;
    openDetails(
      `Result from ${vm.name}`,
      <>
        <Warnings items={[exec.truncated ? 'the end of the output is missing' : null]} />
        <Properties
          items={[
            ['Exit code', exec.exit_code ?? exec.state.replace('_', ' ')],
            ['Output', output(exec.stdout_base64)],
            ['Errors', output(exec.stderr_base64)],
          ]}
        />
      </>,
    );
  }
  return (
    <FormDialog
      title={`Run a command in ${vm.name}`}
      description={`It runs as the administrator, for up to 5 minutes. ${NEEDS_AGENT}`}
      submitLabel="Run"
      onClose={onClose}
      cli={cli('vm', 'exec', vm.name, flag('project', vm.project), '--', program)}
      onSubmit={submit}
    >
      <TextArea label="Command" required value={script} onChange={setScript} />
      {transfer.progress}
    </FormDialog>
  );
}

function SetPassword({ vm, onClose }: VmDialogProps) {
  const { values, bind } = useForm({ user: 'root', password: '' });
  async function submit() {
    const exec = await execute(vm, {
      command: ['passwd', '--', values.user],
      stdin_base64: toBase64(`${values.password}\n`.repeat(2)),
    });
    if (exec.exit_code !== 0) throw new Error(fromBase64(exec.stderr_base64).trim() || '`passwd` failed');
    toast.success(`Set the password of ${values.user}`);
  }
  return (
    <FormDialog
      title={`Set a password in ${vm.name}`}
      description={NEEDS_AGENT}
      submitLabel="Set password"
      onClose={onClose}
      onSubmit={submit}
    >
      <TextField label="User" required pattern="[^:\s]+" {...bind('user')} />
      <NewPasswordFields label="Password" required maxLength={256} {...bind('password')} />
    </FormDialog>
  );
}

function UploadFile({ vm, onClose }: VmDialogProps) {
  const {
    values: { file, path },
    bind,
  } = useForm({ file: undefined as File | undefined, path: '' });
  const transfer = useTransfer();
  const target = /[/\\]$/.test(path) ? path + (file?.name ?? '') : path;
  return (
    <FormDialog
      title={`Upload a file to ${vm.name}`}
      description={NEEDS_AGENT}
      submitLabel="Upload"
      onClose={onClose}
      cli={command(vm, 'vm', 'cp', `./${file?.name ?? 'FILE'}`, `${vm.name}:${target}`)}
      onSubmit={() =>
        file &&
        transfer.send(fileUrl(vm, target), file, 'Writing the file…').then(() => toast.success(`Wrote ${target}`))
      }
    >
      <FileField label="File" required {...bind('file')} />
      <TextField
        label="Path in the guest"
        required
        placeholder="/root/"
        hint="An existing file is overwritten."
        {...bind('path')}
      />
      {transfer.progress}
    </FormDialog>
  );
}

function DownloadFile({ vm, onClose }: VmDialogProps) {
  const [path, setPath] = useState('');
  const transfer = useTransfer();
  const name = path.split(/[/\\]/).at(-1) ?? '';
  // Fetched here, because the browser's own download would not show why a path cannot be read.
  const read = async (signal: AbortSignal) => (await request(fileUrl(vm, path), { signal })).blob();
  return (
    <FormDialog
      title={`Download a file from ${vm.name}`}
      description={NEEDS_AGENT}
      submitLabel="Download"
      onClose={onClose}
      cli={command(vm, 'vm', 'cp', `${vm.name}:${path}`, `./${name}`)}
      onSubmit={async () => downloadFile(await transfer.run('Reading the file…', read), name)}
    >
      <TextField label="Path in the guest" required placeholder="/var/log/syslog" value={path} onChange={setPath} />
      {transfer.progress}
    </FormDialog>
  );
}

export function guestActions(vm: Vm): Actions {
  const permission = 'vmc.vm.exec';
  return [
    { label: 'Run a command', permission, run: () => openForm(RunCommand, { vm }) },
    !isWindows(vm) && { label: 'Set a password', permission, run: () => openForm(SetPassword, { vm }) },
    { label: 'Upload a file', permission, run: () => openForm(UploadFile, { vm }) },
    { label: 'Download a file', permission, run: () => openForm(DownloadFile, { vm }) },
  ];
}
