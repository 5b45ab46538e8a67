import { useQuery } from '@tanstack/react-query';
import { vmc, type Vmc } from '../../api/client';
import { CheckboxGroup, FormDialog, NameField, Notice, useForm } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { ProjectsField, type Closable } from '../shared';
import { deviceText, hostDevicesQuery } from './queries';

/** Creates a device mapping, or edits `existing`. */
export function MappingForm({ existing, onClose }: { existing?: Vmc['DeviceMapping'] } & Closable) {
  const old = existing?.config ?? {};
  const before = old.devices?.map(deviceText) ?? [];
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    devices: before,
    all: old.all_projects ?? false,
    projects: old.projects ?? [],
  });
  const { name, devices, all } = values;
  const projects = all ? [] : values.projects;
  const found = useQuery(hostDevicesQuery).data?.filter(
    (device) => device.isUsable && device.address === device.addresses[0],
  );
  const choices = new Map<string, Vmc['MappedDevice'] & { description?: string }>(
    [...(old.devices ?? []), ...(found ?? [])].map((device) => [deviceText(device), device]),
  );
  const config = {
    devices: [...choices]
      .filter(([text]) => devices.includes(text))
      .map(([, { node, addresses }]) => ({ node, addresses })),
    all_projects: all,
    projects,
  };
  return (
    <FormDialog
      title={existing ? `Edit device mapping ${name}` : 'Create device mapping'}
      submitLabel={existing ? 'Save' : 'Create mapping'}
      onClose={onClose}
      disabled={!all && projects.length === 0}
      cli={cli(
        'device',
        existing ? 'update' : 'create',
        name,
        flag(
          'add',
          devices.filter((text) => !before.includes(text)),
        ),
        flag(
          'remove',
          before.filter((text) => !devices.includes(text)),
        ),
        flag('all-projects', all),
        flag('allow-project', projects),
      )}
      terraform={terraform('hearth_device_mapping', name, { name, devices, projects, all_projects: all || undefined })}
      onSubmit={() =>
        existing
          ? vmc.PUT('/v1/device-mappings/{mapping}', { params: { path: { mapping: name } }, headers: ifMatch(existing), body: config })
          : vmc.POST('/v1/device-mappings', { body: { name, config } })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      {choices.size > 0 ? (
        <CheckboxGroup
          label="Devices"
          options={[...choices].map(([value, { description = '' }]) => ({ value, label: `${value} ${description}` }))}
          {...bind('devices')}
        />
      ) : (
        <Notice title="No node has a device that can be passed through." />
      )}
      <ProjectsField all={bind('all')} projects={bind('projects')} />
    </FormDialog>
  );
}
