import { useQuery } from '@tanstack/react-query';
import { useRef } from 'react';
import { aegis, unwrap, vmc, type Vmc } from '../../api/client';
import { ifMatch } from '../../api/versions';
import { Button, Card, FormDialog, Loaded, Meter, NumberField, Page, useForm, useProject } from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { formatBytes, sizeArgument } from '../../lib/format';
import { editCurrent, inPath, openForm, SizeField, Warnings, type Closable } from '../shared';
import { editLimits } from './limits';
import { Usage } from './Usage';

type Limits = Vmc['QuotaLimits'] & Vmc['NetworkQuotaLimits'];

/** Each limit with its label and its CLI option. */
const LIMITS = [
  ['vms', 'VMs', 'vms'],
  ['vcpus', 'vCPUs', 'cpus'],
  ['memory_bytes', 'Memory', 'memory'],
  ['disk_bytes', 'Root disks', 'disk'],
  ['volumes', 'Volumes', 'volumes'],
  ['volume_bytes', 'Volume storage', 'volume-size'],
  ['floating_ips', 'Floating IPs', 'floating-ips'],
  ['load_balancers', 'Load balancers', 'load-balancers'],
] as const;

/** What counts, where the label does not say it. */
const COUNTED: Record<string, string> = {
  vms: 'Running or stopped.',
  vcpus: 'Of running and stopped VMs.',
  memory_bytes: 'Of running and stopped VMs.',
  disk_bytes: 'Their full size, however little is written.',
  volumes: 'Including snapshots of volumes.',
  volume_bytes: 'The full size of volumes, of their snapshots and of VM snapshots.',
  image_bytes: 'Private images only.',
  backup_bytes: 'On each target, after deduplication.',
};

const isSize = (key: string) => key.endsWith('_bytes');

export function Quota() {
  const project = useProject();
  const params = inPath(project);
  const read = () => aegis.GET('/v1/projects/{project}/quotas', { params });
  const query = useQuery({
    queryKey: ['quota', project],
    queryFn: () => unwrap(read()),
  });
  const edit = () =>
    editCurrent(vmc.GET('/v1/projects/{project}/quota', { params }), (vmQuota) =>
      editCurrent(vmc.GET('/v1/projects/{project}/network-quota', { params }), (networkQuota) =>
        openForm(EditQuota, { project, vmQuota, networkQuota }),
      ),
    );
  const editOthers = () =>
    editCurrent(read(), (current) =>
      editLimits(
        current,
        project,
        LIMITS.map(([kind]) => kind),
      ),
    );
  return (
    <Page
      title="Quota and usage"
      description="What the project may allocate, and what it has used."
      actions={
        <>
          <Button permission="vmc.quota.set" scope="root" onClick={editOthers}>
            Edit other limits
          </Button>
          <Button permission="vmc.quota.set" scope="root" onClick={edit}>
            Edit quota
          </Button>
        </>
      }
    >
      <Warnings items={query.data?.warnings} />
      <Loaded query={query}>
        {(quota) => (
          <div className="tiles">
            {quota.resources.map(({ kind: key, description, used, limit }) => {
              const label =
                LIMITS.find(([known]) => known === key)?.[1] ??
                description.charAt(0).toUpperCase() + description.slice(1);
              const format = isSize(key) ? formatBytes : (count: number) => count.toLocaleString('en');
              return (
                <Card key={key}>
                  <strong className="figure">{used == null ? 'unknown' : format(used)}</strong>
                  <Meter
                    label={label}
                    value={limit == null ? 0 : (used ?? 0)}
                    max={limit ?? 0}
                    text={limit == null ? 'no limit' : `of ${format(limit)}`}
                  />
                  {COUNTED[key] && <small>{COUNTED[key]}</small>}
                </Card>
              );
            })}
          </div>
        )}
      </Loaded>
      <Usage project={project} />
    </Page>
  );
}

function EditQuota({
  project,
  vmQuota,
  networkQuota,
  onClose,
}: { project: string; vmQuota: { limits: Limits }; networkQuota: { limits: Limits } } & Closable) {
  const limits = { ...vmQuota.limits, ...networkQuota.limits };
  const { values, set } = useForm(limits);
  const { floating_ips, load_balancers, ...compute } = values;
  const text = (key: keyof Limits) => {
    const limit = values[key];
    return limit == null ? undefined : isSize(key) ? sizeArgument(limit) : String(limit);
  };
  // Two requests. If the second fails, the first must not be repeated with its old ETag.
  const saved = useRef(JSON.stringify(compute));
  async function save() {
    if (saved.current !== JSON.stringify(compute))
      await vmc.PUT('/v1/projects/{project}/quota', {
        params: inPath(project),
        headers: ifMatch(vmQuota),
        body: compute,
      });
    saved.current = JSON.stringify(compute);
    if (floating_ips === limits.floating_ips && load_balancers === limits.load_balancers) return;
    await vmc
      .PUT('/v1/projects/{project}/network-quota', {
        params: inPath(project),
        headers: ifMatch(networkQuota),
        body: { floating_ips, load_balancers },
      })
      .catch((error: Error) => {
        throw new Error(
          `only the limits of VMs and volumes are saved. Floating IPs and load balancers: ${error.message}`,
          { cause: error },
        );
      });
  }
  const { vms, vcpus, volumes } = values;
  return (
    <FormDialog
      title={`Quota of ${project}`}
      description="A lower limit does not affect what already exists."
      submitLabel="Save"
      onClose={onClose}
      cli={cli(
        'quota',
        'set',
        LIMITS.map(([key, , option]) => flag(option, text(key) ?? (limits[key] != null && 'default'))),
        flag('project', project),
      )}
      terraform={terraform('hearth_quota', project, {
        project,
        vms,
        vcpus,
        memory: text('memory_bytes'),
        disk_size: text('disk_bytes'),
        volumes,
        volume_size: text('volume_bytes'),
        floating_ips,
        load_balancers,
      })}
      onSubmit={save}
    >
      <div className="field-pairs">
        {LIMITS.map(([key, label]) => {
          const Field = isSize(key) ? SizeField : NumberField;
          return (
            <Field
              key={key}
              label={label}
              placeholder="Default"
              hint={COUNTED[key]}
              value={values[key] ?? undefined}
              onChange={(limit) => set({ [key]: limit })}
            />
          );
        })}
      </div>
    </FormDialog>
  );
}
