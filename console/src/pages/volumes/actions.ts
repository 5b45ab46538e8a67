import { serviceUrl, unwrap, vmc, type Vmc } from '../../api/client';
import { trackOperation } from '../../api/operations';
import type { Actions } from '../../kit';
import { cli, flag } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { boolFlag, downloadFile, openConfirm, openForm, openPrompt } from '../shared';
import { AttachVolume, CreateVolume, ResizeVolume, SnapshotVolume, UploadVolume } from './forms';
import { MoveDisk } from './MoveDisk';
import { RenameVolume } from './RenameVolume';

export function volumeActions(volume: Vmc['Volume'], onDeleted?: () => void): Actions {
  const { project, name, vm, snapshot } = volume;
  const params = { path: { project, volume: name } };
  const attached = !!vm && `Attached to ${vm}`;
  const noun = snapshot ? 'snapshot' : 'volume';
  const detach = () =>
    openPrompt({
      title: `Detach ${name}`,
      description: `Unmount it in ${vm} first, or its latest writes may be lost.`,
      submitLabel: 'Detach',
      cli: cli('volume', 'detach', name, flag('project', project)),
      async onSubmit() {
        const { operation } = await unwrap(vmc.POST('/v1/projects/{project}/volumes/{volume}/detach', { params }));
        trackOperation(project, operation, `Detach ${name}`);
      },
    });
  const remove = () =>
    openConfirm({
      title: `Delete ${noun} ${name}`,
      submitLabel: `Delete ${noun}`,
      loses: [`All data on ${name} (${formatBytes(volume.size_bytes)})`],
      toTrash: !snapshot,
      typeToConfirm: name,
      cli: cli('volume', 'delete', name, flag('project', project)),
      async onSubmit() {
        const { operation } = await unwrap(vmc.DELETE('/v1/projects/{project}/volumes/{volume}', { params }));
        trackOperation(project, operation, `Delete ${name}`);
        onDeleted?.();
      },
    });
  const isProtected = !!volume.deletion_protection;
  const protection = isProtected ? 'Allow deletion' : 'Protect from deletion';
  const protect = () =>
    openPrompt({
      title: `${protection}: ${name}`,
      submitLabel: protection,
      cli: cli('volume', 'update', name, boolFlag('deletion-protection', !isProtected), flag('project', project)),
      onSubmit: () =>
        vmc.PATCH('/v1/projects/{project}/volumes/{volume}', { params, body: { deletion_protection: !isProtected } }),
    });
  return [
    !snapshot &&
      !vm && { label: 'Attach', permission: 'vmc.volume.attach', run: () => openForm(AttachVolume, { volume }) },
    !!vm && { label: 'Detach', permission: 'vmc.volume.detach', run: detach },
    !snapshot && { label: 'Resize', permission: 'vmc.volume.resize', run: () => openForm(ResizeVolume, { volume }) },
    !snapshot && {
      label: 'Take snapshot',
      permission: 'vmc.volume.create',
      run: () => openForm(SnapshotVolume, { volume }),
    },
    { label: 'Move', permission: 'vmc.volume.resize', run: () => openForm(MoveDisk, { project, volume }) },
    { label: 'Rename', permission: 'vmc.volume.delete', run: () => openForm(RenameVolume, { volume }) },
    { label: protection, permission: 'vmc.volume.delete', run: protect },
    { label: 'Clone', permission: 'vmc.volume.create', run: () => openForm(CreateVolume, { project, source: name }) },
    {
      label: 'Download',
      permission: 'vmc.volume.download',
      run: () =>
        downloadFile(serviceUrl('plasmavmc', `/v1/projects/${project}/volumes/${name}/contents`), `${name}.raw`),
    },
    !snapshot && {
      label: 'Upload contents',
      permission: 'vmc.volume.upload',
      disabled: attached,
      danger: true,
      separated: true,
      run: () => openForm(UploadVolume, { volume }),
    },
    {
      label: 'Delete',
      permission: 'vmc.volume.delete',
      disabled: attached || (isProtected && 'Deletion protection is on'),
      danger: true,
      run: remove,
    },
  ];
}
