import { vmc, type Vmc } from '../../api/client';
import { FormDialog, NameField, useForm, useGo, useParam } from '../../kit';
import { cli, flag } from '../../lib/command';
import { projectPath, type Closable } from '../shared';

export function RenameVolume({ volume: { project, id, name }, onClose }: { volume: Vmc['Volume'] } & Closable) {
  const go = useGo();
  const isOnItsPage = !!useParam('volume');
  const { values, bind } = useForm({ name });
  async function submit() {
    await vmc.PATCH('/v1/projects/{project}/volumes/{volume}', {
      params: { path: { project, volume: id } },
      body: values,
    });
    if (isOnItsPage) go(projectPath(project, 'volumes', values.name));
  }
  return (
    <FormDialog
      title={`Rename ${name}`}
      description="Its serial number stays, so a guest notices nothing."
      submitLabel="Rename"
      disabled={values.name === name}
      cli={cli('volume', 'update', name, flag('name', values.name), flag('project', project))}
      onSubmit={submit}
      onClose={onClose}
    >
      <NameField {...bind('name')} />
    </FormDialog>
  );
}
