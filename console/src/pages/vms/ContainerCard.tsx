import { Plus, X } from 'lucide-react';
import type { Vmc } from '../../api/client';
import { Button, Card, Checkbox, FieldRow, SelectField, TextArea, TextField } from '../../kit';
import { commandLine, type ContainerForm } from './containerForm';

const MAX_MOUNTS = 8;

/** The fields of Create VM for a container image. `volumes` are those that can be mounted. */
export function ContainerCard({
  image,
  volumes,
  value,
  onChange,
}: {
  image: Vmc['ContainerImage'];
  volumes: string[];
  value: ContainerForm;
  onChange: (value: ContainerForm) => void;
}) {
  const bind = <K extends keyof ContainerForm>(key: K) => ({
    value: value[key],
    onChange: (next: ContainerForm[K]) => onChange({ ...value, [key]: next }),
  });
  const { value: mounts, onChange: setMounts } = bind('mounts');
  return (
    <Card title="Container" description="Empty fields come from the image. They cannot be changed later.">
      <TextField
        label="Entry point"
        placeholder={commandLine(image.entrypoint) || 'None'}
        hint="A program that replaces the image’s entry point and command."
        {...bind('entrypoint')}
      />
      <TextArea
        label="Command"
        rows={3}
        placeholder={value.entrypoint ? undefined : image.command?.join('\n')}
        hint="One argument per line, without quotes. It follows the entry point."
        {...bind('command')}
      />
      <TextArea
        label="Environment"
        rows={2}
        placeholder="NAME=VALUE"
        hint="One per line, in addition to the image’s. The values are not shown again."
        {...bind('env')}
      />
      <FieldRow>
        <TextField label="User" placeholder={image.user || 'root'} {...bind('user')} />
        <TextField label="Working directory" placeholder={image.working_dir || '/'} {...bind('workingDir')} />
        <SelectField label="Hypervisor" options={['microvm', 'firecracker']} {...bind('hypervisor')} />
      </FieldRow>
      {mounts.map((mount, index) => {
        const edit = (changes: Partial<typeof mount>) => setMounts(mounts.with(index, { ...mount, ...changes }));
        return (
          <div key={index} className="container-mount">
            <SelectField
              label={`Volume ${index + 1}`}
              required
              placeholder={volumes.length > 0 ? 'Select…' : 'None available'}
              options={volumes}
              value={mount.volume ?? ''}
              onChange={(volume) => edit({ volume })}
            />
            <TextField
              label={`Path ${index + 1}`}
              required
              placeholder="/data"
              pattern="/.+"
              title="An absolute path."
              value={mount.path}
              onChange={(path) => edit({ path })}
            />
            <Checkbox label="Read-only" value={mount.read_only} onChange={(read_only) => edit({ read_only })} />
            <Button
              variant="ghost"
              icon={X}
              aria-label={`Remove mount ${index + 1}`}
              onClick={() => setMounts(mounts.toSpliced(index, 1))}
            />
          </div>
        );
      })}
      <div className="row">
        <Button
          small
          icon={Plus}
          permission="vmc.volume.attach"
          disabled={mounts.length >= MAX_MOUNTS}
          onClick={() => setMounts([...mounts, { volume: '', path: '', read_only: false }])}
        >
          Mount a volume
        </Button>
        <small>A blank volume is formatted with ext4.</small>
      </div>
    </Card>
  );
}
