import { useQuery } from '@tanstack/react-query';
import { vmc, type Vmc } from '../../api/client';
import {
  Checkbox,
  CheckboxGroup,
  FieldRow,
  FormDialog,
  NameField,
  RadioGroup,
  SelectField,
  TextField,
  useForm,
  useGo,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { SuggestField, inPath, projectPath, securityGroupsQuery, words, type Closable } from '../shared';

type Rule = Vmc['SecurityRule'];
export type Direction = 'ingress' | 'egress';

const COMMON = [
  { value: 'tcp:22', label: 'SSH' },
  { value: 'tcp:80', label: 'HTTP' },
  { value: 'tcp:443', label: 'HTTPS' },
  { value: 'tcp:3389', label: 'RDP' },
  { value: 'icmp', label: 'Ping' },
];
const PROTOCOLS = [
  { value: 'tcp', label: 'TCP' },
  { value: 'udp', label: 'UDP' },
  { value: 'icmp', label: 'ICMP' },
  { value: 'any', label: 'Any' },
];

/** The CLI's options for rules that share a direction and a peer. */
export function ruleFlags(rules: Rule[]): string[] {
  const [first] = rules;
  if (!first) return [];
  return [
    ...flag(
      first.direction,
      rules.map((rule) => rule.traffic),
    ),
    ...flag(first.direction === 'ingress' ? 'from' : 'to', first.peer),
  ];
}

export const changeRules = (project: string, group: string, body: Vmc['SecurityRulesChange']) =>
  vmc.POST('/v1/projects/{project}/security-groups/{group}/rules', { params: { path: { project, group } }, body });

function PeerField({
  project,
  ...field
}: {
  project: string;
  label: string;
  value: string;
  onChange: (peer: string) => void;
}) {
  const groups = useQuery(securityGroupsQuery(project)).data ?? [];
  return (
    <SuggestField
      required
      suggestions={['anyone', 'outside', ...groups.map(({ name }) => name)]}
      hint="A CIDR such as 192.0.2.0/24, a security group, “outside” (anything but VMs) or “anyone”."
      {...field}
    />
  );
}

export function CreateSecurityGroup({ project, onClose }: { project: string } & Closable) {
  const go = useGo();
  const { values, bind } = useForm({ name: '', traffic: [] as string[], peer: 'anyone', egress: true });
  const { name, peer, egress } = values;
  const rules = values.traffic.map((traffic) => ({ direction: 'ingress', traffic, peer }));
  return (
    <FormDialog
      title="Create security group"
      submitLabel="Create security group"
      onClose={onClose}
      cli={cli(
        'security-group',
        'create',
        name,
        ruleFlags(rules),
        flag('closed-egress', !egress),
        flag('project', project),
      )}
      terraform={terraform('hearth_security_group', name, {
        project,
        name,
        rules,
        closed_egress: !egress || undefined,
      })}
      onSubmit={async () => {
        await vmc.POST('/v1/projects/{project}/security-groups', {
          params: inPath(project),
          body: { name, rules, closed_egress: !egress },
        });
        go(projectPath(project, 'security-groups', name));
      }}
    >
      <NameField {...bind('name')} />
      <CheckboxGroup
        label="Allow incoming"
        options={COMMON}
        hint="You can add any other rule afterwards."
        {...bind('traffic')}
      />
      {rules.length > 0 && <PeerField project={project} label="Source" {...bind('peer')} />}
      <Checkbox label="Allow all outgoing traffic" {...bind('egress')} />
    </FormDialog>
  );
}

export function AddRule({
  project,
  group,
  direction: initial,
  onClose,
}: { project: string; group: Vmc['SecurityGroup']; direction: Direction } & Closable) {
  const { values, bind } = useForm({ direction: initial, protocol: 'tcp', ports: '', peer: 'anyone' });
  const { direction, protocol, peer } = values;
  const hasPorts = protocol === 'tcp' || protocol === 'udp';
  const ports = hasPorts ? words(values.ports) : [];
  const add = (ports.length > 0 ? ports.map((port) => `${protocol}:${port}`) : [protocol]).map((traffic) => ({
    direction,
    traffic,
    peer,
  }));
  const rules = [...group.rules, ...add];
  return (
    <FormDialog
      title={`Add rule to ${group.name}`}
      submitLabel="Add rule"
      onClose={onClose}
      cli={cli('security-group', 'allow', group.name, ruleFlags(add), flag('project', project))}
      terraform={terraform('hearth_security_group', group.name, {
        project,
        name: group.name,
        rules,
        closed_egress: rules.every((rule) => rule.direction !== 'egress') || undefined,
      })}
      onSubmit={() => changeRules(project, group.name, { add })}
    >
      <RadioGroup
        label="Direction"
        options={[
          { value: 'ingress', label: 'Ingress' },
          { value: 'egress', label: 'Egress' },
        ]}
        {...bind('direction')}
      />
      <FieldRow>
        <SelectField label="Protocol" options={PROTOCOLS} {...bind('protocol')} />
        {hasPorts && <TextField label="Ports" placeholder="All" hint="Such as 80, 443, 8000-8100" {...bind('ports')} />}
      </FieldRow>
      <PeerField project={project} label={direction === 'ingress' ? 'Source' : 'Destination'} {...bind('peer')} />
    </FormDialog>
  );
}
