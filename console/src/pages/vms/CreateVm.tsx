import { keepPreviousData, useQuery } from '@tanstack/react-query';
import { Disc3 } from 'lucide-react';
import { useEffect, useState } from 'react';
import { aegis, listAll, unwrap, vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  Badge,
  Button,
  Card,
  Checkbox,
  CheckboxGroup,
  EmptyState,
  Equivalent,
  ErrorNotice,
  ErrorText,
  FieldRow,
  LabelsField,
  LinkButton,
  Loaded,
  Loading,
  NameField,
  NumberField,
  Page,
  RadioGroup,
  SelectField,
  TextArea,
  TextField,
  useForm,
  useGo,
  useProject,
  useSearchParam,
  useSubmit,
  type FormState,
} from '../../kit';
import { formatBytes, MIB } from '../../lib/format';
import { Placement } from './Placement';
import {
  deviceMappingsQuery,
  imagesQuery,
  isIso,
  names,
  networksQuery,
  placementGroupsQuery,
  useSecurityGroups,
} from './queries';
import { track, vmPage } from './vm';
import {
  createRequest,
  equivalents,
  GROUP_REQUIRED,
  HA_HINT,
  RESTART_POLICIES,
  suggestedSize,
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
          all.length === 0 ? (
            <Card>
              <EmptyState
                icon={Disc3}
                title="No images yet"
                description="A VM boots from an image or an installer ISO."
                action={<LinkButton to={`/projects/${project}/images`}>Go to images</LinkButton>}
              />
            </Card>
          ) : keys.isFetched ? (
            <CreateForm project={project} images={all} profileKeys={profileKeys} />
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
  profileKeys,
}: {
  project: string;
  images: Vmc['ProjectImage'][];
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
      devices: [],
      sshKeys: profileKeys,
      userData: '',
      labels: [],
      os: '',
      firmware: '',
      restart: 'on-failure',
      ha: false,
      protect: false,
    };
  });
  const { values, bind, set } = form;
  const image = named(values.image);
  const body = createRequest(values, image);
  const { busy, error, submit } = useSubmit(async () => {
    await track(
      { project },
      `Create ${body.name}`,
      vmc.POST('/v1/projects/{project}/vms', { params: { path: { project } }, body }),
    );
    go(vmPage({ project, name: body.name }));
  });
  /** Changes the image or OS. A size that the user has not changed follows the new suggestion. */
  function choose(changes: Partial<VmForm>) {
    const [old, next] = [suggestedSize(image, values.os), { ...values, ...changes }];
    const suggested = suggestedSize(named(next.image), next.os);
    const untouched = (['vcpus', 'memory', 'disk'] as const).filter((key) => values[key] === old[key]);
    set({ ...changes, ...Object.fromEntries(untouched.map((key) => [key, suggested[key]])) });
  }
  const networks = useQuery(networksQuery(project)).data;
  return (
    <form className="create-vm" onSubmit={submit}>
      <div className="stack">
        <Card>
          <NameField autoFocus {...bind('name')} />
          <FieldRow>
            <SelectField
              label="Image"
              options={names(images).map((name) => ({
                value: name,
                label: isIso(named(name)) ? `${name} (installer ISO)` : name,
              }))}
              value={values.image}
              onChange={(name) => choose({ image: name })}
            />
            <SelectField
              label="Operating system"
              placeholder="Default"
              options={[
                { value: 'linux', label: 'Linux' },
                { value: 'windows', label: 'Windows' },
                { value: 'other', label: 'Other' },
              ]}
              value={values.os}
              onChange={(os) => choose({ os })}
            />
          </FieldRow>
        </Card>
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
            <NumberField label="Memory" unit="MiB" required min={64} {...bind('memory')} />
            <NumberField
              label="Root disk"
              unit="GiB"
              step="any"
              required={isIso(image)}
              placeholder="Image size"
              {...bind('disk')}
            />
          </FieldRow>
        </Card>
        <Card title="Network and access">
          <SelectField label="Network" placeholder="Shared network" options={names(networks)} {...bind('network')} />
          <CheckboxGroup
            label="Security groups"
            required={GROUP_REQUIRED}
            options={useSecurityGroups(project)}
            {...bind('securityGroups')}
          />
          <TextArea
            label="SSH public keys"
            rows={2}
            placeholder="ssh-ed25519 AAAA…"
            hint="One per line. The keys of your profile are filled in."
            {...bind('sshKeys')}
          />
        </Card>
        <Card>
          <LabelsField label="Labels" {...bind('labels')} />
          <AdvancedFields project={project} form={form} />
        </Card>
      </div>
      <div className="stack create-vm-summary">
        <PlacementPreview project={project} request={body} />
        <Equivalent {...(values.securityGroups.length > 0 && equivalents(project, body, profileKeys))} />
        <ErrorNotice error={error} reveal />
        <Button type="submit" variant="primary" busy={busy} permission="vmc.vm.create">
          Create VM
        </Button>
      </div>
    </form>
  );
}

function AdvancedFields({ project, form: { bind } }: { project: string; form: FormState<VmForm> }) {
  const devices = names(useQuery(deviceMappingsQuery(project)).data);
  const groups = names(useQuery(placementGroupsQuery(project)).data);
  return (
    <Advanced>
      <TextArea
        label="User data"
        placeholder="#cloud-config"
        hint="Read by cloud-init at the first boot."
        {...bind('userData')}
      />
      <FieldRow>
        <SelectField
          label="Root disk storage"
          placeholder="Local"
          options={[
            { value: 'shared', label: 'Shared' },
            { value: 'rbd', label: 'Ceph RBD' },
          ]}
          {...bind('volumeClass')}
        />
        {!bind('volumeClass').value && <TextField label="Storage pool" placeholder="Default" {...bind('pool')} />}
        <SelectField
          label="Firmware"
          placeholder="As the image needs"
          options={[
            { value: 'bios', label: 'BIOS' },
            { value: 'uefi', label: 'UEFI' },
          ]}
          {...bind('firmware')}
        />
        <SelectField label="Restart policy" options={RESTART_POLICIES} {...bind('restart')} />
      </FieldRow>
      {devices.length > 0 && <CheckboxGroup label="Passthrough devices" options={devices} {...bind('devices')} />}
      {groups.length > 0 && <CheckboxGroup label="Placement groups" options={groups} {...bind('placementGroups')} />}
      <Checkbox label="High availability" hint={HA_HINT} {...bind('ha')} />
      <Checkbox label="Deletion protection" {...bind('protect')} />
    </Advanced>
  );
}

/** Asks the scheduler while the user types. */
function PlacementPreview({ project, request }: { project: string; request: Vmc['VmCreate'] }) {
  const typed = JSON.stringify({ ...request, name: 'new-vm', labels: {}, ssh_keys: [], user_data: undefined });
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
