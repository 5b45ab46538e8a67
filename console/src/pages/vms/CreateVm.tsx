import { keepPreviousData, useQuery } from '@tanstack/react-query';
import { useEffect, useState } from 'react';
import { aegis, listAll, unwrap, vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  Badge,
  Button,
  Card,
  Checkbox,
  CheckboxGroup,
  CodeBlock,
  Equivalent,
  ErrorNotice,
  ErrorText,
  FieldRow,
  LabelsField,
  Loaded,
  Loading,
  NameField,
  NumberField,
  Page,
  RadioGroup,
  SelectField,
  TextArea,
  toast,
  useForm,
  useGo,
  useProject,
  useSearchParam,
  useSubmit,
} from '../../kit';
import { flag, Reference, terraform } from '../../lib/command';
import { formatBytes, MIB } from '../../lib/format';
import { AddImage } from '../images/AddImage';
import { catalogQuery, inPath, openForm, useSettings } from '../shared';
import { ContainerCard } from './ContainerCard';
import { EMPTY_CONTAINER } from './containerForm';
import { DisksCard, NetworkCard } from './createFields';
import { Placement } from './Placement';
import { imagesQuery, isContainerImage, isIso, isKernel, names, placementGroupsQuery, volumesQuery } from './queries';
import { DISK_OPTIONS, NODE_REQUIREMENTS, STARTUP, SYSTEMS, useHardware } from './settings';
import { command, track, vmPage } from './vm';
import {
  createCommand,
  createRequest,
  HA_HINT,
  RESTART_POLICIES,
  suggestedSize,
  vmBlock,
  VOLUME_PREFIX,
  type VmForm,
} from './vmForm';

const SIZES = [
  [1, 1024],
  [2, 4096],
  [4, 8192],
  [8, 16_384],
].map(([vcpus = 0, memory = 0]) => ({
  value: `${vcpus}/${memory}`,
  label: `${vcpus} vCPU · ${formatBytes(memory * MIB)}`,
  vcpus,
  memory,
}));

const EXPLAIN_DELAY_MS = 400;
const CATALOG_PREFIX = 'catalog:';
const MAX_TTL_HOURS = 366 * 24;

function imageLabel(name: string, image?: Vmc['ProjectImage']) {
  if (isContainerImage(image)) return `${name} (container)`;
  return isIso(image) ? `${name} (installer ISO)` : name;
}

export function CreateVm() {
  const project = useProject();
  const images = useQuery(imagesQuery(project));
  const keys = useQuery({
    queryKey: ['vm-choices', 'ssh-keys'],
    queryFn: () => listAll((query) => aegis.GET('/v1/whoami/ssh-keys', { params: { query } })),
  });
  const profileKeys = keys.data?.map((key) => key.public_key).join('\n') ?? '';
  return (
    <Page title="Create VM" breadcrumbs={[{ label: 'Virtual machines', to: `/projects/${project}/vms` }]}>
      <Loaded query={images}>
        {(all) =>
          keys.isFetched ? (
            <CreateForm
              project={project}
              images={all.filter((image) => !isKernel(image))}
              kernels={names(all.filter(isKernel))}
              profileKeys={profileKeys}
            />
          ) : (
            <Loading />
          )
        }
      </Loaded>
    </Page>
  );
}

function CreateForm({
  project,
  images,
  kernels,
  profileKeys,
}: {
  project: string;
  images: Vmc['ProjectImage'][];
  kernels: string[];
  profileKeys: string;
}) {
  const go = useGo();
  const [wanted] = useSearchParam('image');
  const named = (name: string) => images.find((image) => image.name === name);
  const form = useForm((): VmForm => {
    const image = named(wanted) ?? images.toSorted((a, b) => b.created_at.localeCompare(a.created_at))[0];
    return {
      name: '',
      image: image?.name ?? '',
      ...suggestedSize(image, ''),
      volumeClass: '',
      pool: '',
      network: '',
      securityGroups: ['default'],
      placementGroups: [],
      secondIso: '',
      dataDisks: [],
      address: '',
      mac: '',
      ipPool: '',
      password: '',
      description: '',
      start: true,
      sshKeys: profileKeys,
      userData: '',
      labels: [],
      os: '',

      restart: 'on-failure',
      ha: false,
      protect: false,

      kernel: '',
      container: EMPTY_CONTAINER,
    };
  });
  const { values, bind, set } = form;
  const image = named(values.image);
  const container = image?.defaults?.container;
  const allHardware = useHardware(project);
  const hardware = useSettings<Vmc['VmSettings']>(container ? {} : { ...allHardware, os: false });
  const startup = useSettings(STARTUP);
  const node = useSettings<Partial<Vmc['VmCreate']>>({ ...NODE_REQUIREMENTS, ...(container && { hypervisor: false }) });
  const hasFirmware = !container && (node.values.hypervisor ?? 'kvm') === 'kvm';
  const rootDisk = useSettings<Vmc['DiskOptions']>(hasFirmware ? { ...DISK_OPTIONS, boot_index: false } : {});
  const shown = hasFirmware ? { ...values, kernel: '' } : values;
  const body = {
    ...createRequest(shown, image, { ...hardware.values, ...startup.values }, rootDisk.values),
    ...node.values,
  };
  const ip = values.ipPool ? { name: body.name, pool: values.ipPool, vm: body.name } : undefined;
  const commands = [createCommand(project, body, profileKeys, [hardware.flags, startup.flags, node.flags])];
  const blocks = [vmBlock(project, body)];
  if (body.disks) commands.push(command({ project }, 'vm', 'disk', 'update', body.name || 'NAME', 1, rootDisk.flags));
  if (ip) {
    commands.push(command({ project }, 'floating-ip', 'create', ip.name, flag('pool', ip.pool), flag('vm', ip.vm)));
    blocks.push(
      terraform('hearth_floating_ip', ip.name, { project, ...ip, vm: new Reference('hearth_vm', ip.vm, 'id') }),
    );
  }
  // Nothing is shown that would make another VM than the button does.
  const hasCommand = values.securityGroups.length > 0 && !body.network_mode;
  const hasBlock = hasCommand && !body.architecture && !body.features && !body.one_numa_cell;
  const { busy, error, submit, markEdited } = useSubmit(async () => {
    await track(
      { project },
      `Create ${body.name}`,
      vmc.POST('/v1/projects/{project}/vms', { params: { path: { project } }, body }),
    );
    if (ip)
      await vmc
        .POST('/v1/projects/{project}/floating-ips', { params: inPath(project), body: ip })
        .catch((failure: unknown) => toast.error(`Created ${body.name}, but not its floating IP`, failure));
    go(vmPage({ project, name: body.name }));
  });
  /** Changes the image or OS. A size that the user has not changed follows the new suggestion. */
  function choose(changes: Partial<VmForm>, imported?: Vmc['ProjectImage']) {
    const [old, next] = [suggestedSize(image, values.os), { ...values, ...changes }];
    const suggested = suggestedSize(imported ?? named(next.image), next.os);
    const untouched = (['vcpus', 'memory', 'disk'] as const).filter((key) => values[key] === old[key]);
    set({ ...changes, ...Object.fromEntries(untouched.map((key) => [key, suggested[key]])) });
  }
  function chooseImage(value: string) {
    if (!value.startsWith(CATALOG_PREFIX)) return choose({ image: value });
    const catalogImage = value.slice(CATALOG_PREFIX.length);
    openForm(AddImage, { project, catalogImage, onImported: (imported) => choose({ image: imported.name }, imported) });
  }
  const catalog = names(useQuery(catalogQuery).data).filter((name) => !named(name));
  const volumes = useQuery(volumesQuery(project)).data?.filter(
    ({ state, snapshot }) => state === 'available' && !snapshot,
  );
  const groups = names(useQuery(placementGroupsQuery(project)).data);
  return (
    <form className="create-vm" onSubmit={submit} onChange={markEdited}>
      <div className="stack">
        <Card>
          <NameField autoFocus {...bind('name')} />
          <FieldRow>
            <SelectField
              label="Image"
              required
              placeholder={values.image ? undefined : 'Select…'}
              options={[
                ...names(images).map((name) => ({
                  value: name,
                  label: imageLabel(name, named(name)),
                })),
                ...names(volumes).map((name) => ({ value: VOLUME_PREFIX + name, label: `${name} (existing volume)` })),
                ...catalog.map((name) => ({
                  value: CATALOG_PREFIX + name,
                  label: `${name} (download from the catalog)`,
                })),
              ]}
              value={values.image}
              onChange={chooseImage}
            />
            {!container && (
              <SelectField
                label="Operating system"
                placeholder="Default"
                options={SYSTEMS}
                value={values.os}
                onChange={(os) => choose({ os })}
              />
            )}
          </FieldRow>
        </Card>
        {container && <ContainerCard image={container} volumes={names(volumes)} {...bind('container')} />}
        <Card title="Size">
          <RadioGroup<string>
            label="Preset"
            options={SIZES}
            value={`${values.vcpus}/${values.memory}`}
            onChange={(chosen) =>
              SIZES.filter(({ value }) => value === chosen).forEach(({ vcpus, memory }) => set({ vcpus, memory }))
            }
          />
          <FieldRow>
            <NumberField label="vCPUs" required min={1} max={64} {...bind('vcpus')} />
            <NumberField label="Memory" unit="MiB" required min={container ? 128 : 64} {...bind('memory')} />
          </FieldRow>
        </Card>
        <DisksCard form={form} image={image} images={images} />
        <NetworkCard project={project} form={form} isContainer={!!container} />
        <Card>
          <LabelsField label="Labels" {...bind('labels')} />
          <TextArea label="Notes" rows={2} {...bind('description')} />
          <FieldRow>
            <NumberField
              label="Time to live"
              unit="hours"
              step="any"
              min={0.001}
              max={MAX_TTL_HOURS}
              placeholder="Unlimited"
              hint="The VM is then deleted. This cannot be changed later."
              {...bind('ttl')}
            />
            {!hasFirmware && <SelectField label="Kernel" placeholder="Default" options={kernels} {...bind('kernel')} />}
          </FieldRow>
          {!container && <Advanced title="Hardware">{hardware.fields}</Advanced>}
          {hasFirmware && <Advanced title="Limits of the root disk">{rootDisk.fields}</Advanced>}
          <Advanced title="Availability">
            <SelectField label="Restart policy" options={RESTART_POLICIES} {...bind('restart')} />
            {startup.fields}
            <Checkbox label="High availability" hint={HA_HINT} {...bind('ha')} />
            <Checkbox label="Deletion protection" {...bind('protect')} />
          </Advanced>
          <Advanced title="Node requirements">
            {groups.length > 0 && (
              <CheckboxGroup label="Placement groups" options={groups} {...bind('placementGroups')} />
            )}
            {node.fields}
          </Advanced>
          {!container && (
            <Advanced title="First boot">
              <TextArea
                label="User data"
                placeholder="#cloud-config"
                hint="For cloud-init, Ignition or Talos."
                {...bind('userData')}
              />
            </Advanced>
          )}
        </Card>
      </div>
      <div className="stack create-vm-summary">
        <PlacementPreview project={project} request={body} />
        <Equivalent
          cli={hasCommand && commands[0] ? commands.join('\n') : undefined}
          terraform={hasBlock ? blocks.join('\n') : undefined}
        />
        {!container && values.password && !values.userData && (
          <div className="field">
            <small>user-data.yaml</small>
            <CodeBlock text={body.user_data ?? ''} />
          </div>
        )}
        <Checkbox label="Start the VM" {...bind('start')} />
        <ErrorNotice error={error} reveal />
        <Button type="submit" variant="primary" busy={busy} permission="vmc.vm.create">
          Create VM
        </Button>
      </div>
    </form>
  );
}

/** Asks the scheduler while the user types. */
function PlacementPreview({ project, request }: { project: string; request: Vmc['VmCreate'] }) {
  const typed = JSON.stringify({
    ...request,
    name: 'new-vm',
    labels: {},
    ssh_keys: [],
    user_data: undefined,
    description: undefined,
    container: request.container && { ...request.container, env: undefined },
  });
  const [settled, setSettled] = useState(typed);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(typed), EXPLAIN_DELAY_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  const { data, error } = useQuery({
    queryKey: ['vm-choices', 'explain', project, settled],
    queryFn: () =>
      unwrap(
        vmc.POST('/v1/projects/{project}/explain', {
          params: { path: { project } },
          body: JSON.parse(settled) as Vmc['VmCreate'],
        }),
      ),
    placeholderData: keepPreviousData,
  });
  const verdict = data && !error && (
    <Badge tone={data.placeable ? 'success' : 'danger'}>{data.placeable ? 'Fits' : 'Cannot be placed'}</Badge>
  );
  return (
    <Card title="Placement" actions={<span role="status">{verdict}</span>}>
      {error ? <ErrorText error={error} /> : data ? <Placement explanation={data} /> : <Loading />}
    </Card>
  );
}
