import { Plus, X } from 'lucide-react';
import { vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  Button,
  FieldRow,
  FormDialog,
  LabelsField,
  NameField,
  NumberField,
  SelectField,
  TextField,
  useForm,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { AddressFields } from '../ip-pools/choice';
import { inPath, pairs, words, type Closable } from '../shared';

export type Balancer = Vmc['LoadBalancer'];
type Listener = Vmc['LoadBalancerListener'];
type Check = Vmc['LoadBalancerHealthCheck'];

export const balancerParams = (project: string, load_balancer: string) => ({ path: { project, load_balancer } });

const PORT = { min: 1, max: 65535 };
const CHECKS = [
  { value: 'tcp', label: 'TCP connection' },
  { value: 'http', label: 'HTTP GET' },
  { value: 'none', label: 'None' },
] as const;

/** Only the settings that apply to the check's protocol. */
const applicable = (check: Check): Check =>
  check.protocol === 'none'
    ? { protocol: 'none' }
    : { ...check, path: (check.protocol === 'http' && check.path) || undefined };

/** Creates a load balancer, or edits `existing`. */
export function BalancerForm({ project, existing, onClose }: { project: string; existing?: Balancer } & Closable) {
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    pool: '',
    address: '',
    selector: Object.entries(existing?.selector ?? { app: '' }),
    listeners: existing?.listeners ?? ([{ protocol: 'tcp', port: 80 }] as Listener[]),
    check: existing?.health_check ?? ({ protocol: 'tcp' } as Check),
    sources: existing?.allowed_sources?.join(', ') ?? '',
  });
  const { name, pool, address, selector, listeners } = values;
  const [check, sources] = [applicable(values.check), words(values.sources)];
  const body = { selector: Object.fromEntries(selector), listeners, health_check: check, allowed_sources: sources };
  const options = [
    flag('pool', pool),
    flag('address', address),
    flag('selector', pairs(selector)),
    flag(
      'listen',
      listeners.map(({ protocol, port, target_port }) => [protocol, port, target_port].filter(Boolean).join(':')),
    ),
    flag('check', `${check.protocol}${check.port ? `:${check.port}` : ''}${check.path ?? ''}`),
    flag('check-interval', check.interval_s),
    flag('check-timeout', check.timeout_s),
    flag('healthy-threshold', check.healthy_threshold),
    flag('unhealthy-threshold', check.unhealthy_threshold),
    flag('allow-from', sources.length === 0 && existing?.allowed_sources?.length ? '0.0.0.0/0' : sources),
  ];
  return (
    <FormDialog
      title={existing ? `Edit load balancer ${name}` : 'Create load balancer'}
      submitLabel={existing ? 'Save' : 'Create load balancer'}
      wide
      onClose={onClose}
      cli={cli('load-balancer', existing ? 'update' : 'create', name, options, flag('project', project))}
      terraform={terraform('hearth_load_balancer', name, { project, name, pool, address, ...body })}
      onSubmit={() =>
        existing
          ? vmc.PATCH('/v1/projects/{project}/load-balancers/{load_balancer}', {
              params: balancerParams(project, name),
              headers: ifMatch(existing), body,
            })
          : vmc.POST('/v1/projects/{project}/load-balancers', {
              params: inPath(project),
              body: { name, pool: pool || undefined, address: address || undefined, ...body },
            })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      {!existing && <AddressFields project={project} pool={bind('pool')} address={bind('address')} />}
      <LabelsField label="Backends" hint="The VMs that have all of these labels." {...bind('selector')} />
      <ListenersField {...bind('listeners')} />
      <CheckFields {...bind('check')} />
      <TextField
        label="Allowed sources"
        placeholder="All"
        hint="IPv4 networks that may connect, separated by commas."
        {...bind('sources')}
      />
    </FormDialog>
  );
}

function ListenersField({ value, onChange }: { value: Listener[]; onChange: (listeners: Listener[]) => void }) {
  return (
    <fieldset className="field">
      <legend>Listeners</legend>
      {value.map((listener, index) => {
        const edit = (changes: Partial<Listener>) => onChange(value.with(index, { ...listener, ...changes }));
        return (
          <div key={index} className="field-grid removable" role="group" aria-label={`Listener ${index + 1}`}>
            <SelectField
              label="Protocol"
              options={['tcp', 'udp']}
              value={listener.protocol}
              onChange={(protocol) => edit({ protocol })}
            />
            <NumberField
              label="Port"
              required
              {...PORT}
              value={listener.port || undefined}
              onChange={(port = 0) => edit({ port })}
            />
            <NumberField
              label="VM port"
              placeholder="The same"
              {...PORT}
              value={listener.target_port ?? undefined}
              onChange={(target_port) => edit({ target_port })}
            />
            <Button
              variant="ghost"
              icon={X}
              aria-label={`Remove listener ${index + 1}`}
              disabled={value.length === 1}
              onClick={() => onChange(value.toSpliced(index, 1))}
            />
          </div>
        );
      })}
      <div>
        <Button small icon={Plus} onClick={() => onChange([...value, { protocol: 'tcp', port: 443 }])}>
          Add listener
        </Button>
      </div>
    </fieldset>
  );
}

function CheckFields({ value, onChange }: { value: Check; onChange: (check: Check) => void }) {
  const { protocol = 'tcp' } = value;
  const number = (key: Exclude<keyof Check, 'protocol' | 'path'>) => ({
    min: 1,
    value: value[key] ?? undefined,
    onChange: (next?: number) => onChange({ ...value, [key]: next }),
  });
  return (
    <>
      <FieldRow>
        <SelectField
          label="Health check"
          options={CHECKS}
          value={protocol}
          onChange={(next) => onChange({ ...value, protocol: next })}
        />
        {protocol !== 'none' && (
          <NumberField label="Check port" placeholder="First TCP listener’s" {...number('port')} />
        )}
        {protocol === 'http' && (
          <TextField
            label="Check path"
            placeholder="/"
            value={value.path ?? ''}
            onChange={(path) => onChange({ ...value, path })}
          />
        )}
      </FieldRow>
      {protocol !== 'none' && (
        <Advanced title="Health check timing">
          <FieldRow>
            <NumberField label="Interval" unit="s" placeholder="1" {...number('interval_s')} />
            <NumberField label="Timeout" unit="s" placeholder="1" {...number('timeout_s')} />
            <NumberField label="Healthy after" unit="checks" placeholder="2" {...number('healthy_threshold')} />
            <NumberField label="Failed after" unit="checks" placeholder="3" {...number('unhealthy_threshold')} />
          </FieldRow>
        </Advanced>
      )}
    </>
  );
}
