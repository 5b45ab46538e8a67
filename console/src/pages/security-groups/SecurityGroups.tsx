import { useQuery } from '@tanstack/react-query';
import { Plus, Shield } from 'lucide-react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import {
  Button,
  Card,
  LABELS_COLUMN,
  Link,
  Page,
  Properties,
  Section,
  Table,
  Time,
  useGo,
  useParam,
  useProject,
  type Action,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { plural } from '../../lib/format';
import {
  Chips,
  DetailPage,
  labelActions,
  Mono,
  VmLinks,
  openConfirm,
  openForm,
  projectPath,
  securityGroupsQuery,
} from '../shared';
import { AddRule, CreateSecurityGroup, changeRules, ruleFlags, type Direction } from './forms';

type Group = Vmc['SecurityGroup'];

const traffic = ({ rules }: Group, direction: Direction) => [
  ...new Set(rules.filter((rule) => rule.direction === direction).map((rule) => rule.traffic)),
];

export function SecurityGroups() {
  const project = useProject();
  return (
    <Page
      title="Security groups"
      description="Firewall rules for VMs. Traffic that no rule allows is dropped."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.securitygroup.create"
          onClick={() => openForm(CreateSecurityGroup, { project })}
        >
          Create security group
        </Button>
      }
    >
      <Table
        label="security groups"
        query={useQuery(securityGroupsQuery(project))}
        rowKey={(group) => group.name}
        empty={{ icon: Shield, title: 'No security groups' }}
        columns={[
          {
            header: 'Name',
            value: (group) => group.name,
            cell: ({ name }) => <Link to={projectPath(project, 'security-groups', name)}>{name}</Link>,
          },
          {
            header: 'Ingress',
            value: (group) => traffic(group, 'ingress').join(' '),
            cell: (group) => <Chips items={traffic(group, 'ingress')} />,
          },
          {
            header: 'Egress',
            secondary: true,
            value: (group) => traffic(group, 'egress').join(' '),
            cell: (group) => <Chips items={traffic(group, 'egress')} />,
          },
          {
            header: 'Created',
            secondary: true,
            value: (group) => group.created_at,
            cell: (group) => <Time value={group.created_at} />,
          },
          LABELS_COLUMN,
        ]}
        rowActions={(group) => [
          labelActions.securityGroup(project, group),
          {
            label: 'Add rule',
            permission: 'vmc.securitygroup.update',
            run: () => openForm(AddRule, { project, group, direction: 'ingress' }),
          },
          deleteAction(project, group),
        ]}
      />
    </Page>
  );
}

function deleteAction(project: string, { name, rules }: Group, onDeleted?: () => void): Action {
  return {
    label: 'Delete',
    danger: true,
    permission: 'vmc.securitygroup.delete',
    disabled: name === 'default' && 'Every project has this group',
    run: () =>
      openConfirm({
        title: `Delete security group ${name}`,
        submitLabel: 'Delete security group',
        loses: [`The group ${name} and its ${plural(rules.length, 'rule')}`],
        cli: cli('security-group', 'delete', name, flag('project', project)),
        onSubmit: () =>
          vmc
            .DELETE('/v1/projects/{project}/security-groups/{group}', { params: { path: { project, group: name } } })
            .then(onDeleted),
      }),
  };
}

export function SecurityGroupPage() {
  const project = useProject();
  const name = useParam('group');
  const go = useGo();
  const parent = { label: 'Security groups', to: projectPath(project, 'security-groups') };
  const query = useQuery({
    queryKey: ['security-groups', project, name],
    queryFn: () =>
      unwrap(vmc.GET('/v1/projects/{project}/security-groups/{group}', { params: { path: { project, group: name } } })),
  });
  return (
    <DetailPage
      title={name}
      parent={parent}
      query={query}
      actions={(group) => [deleteAction(project, group, () => go(parent.to))]}
    >
      {(group) => (
        <>
          <Card>
            <Properties
              items={[
                ['VMs', <VmLinks project={project} vms={group.vms} />],
                ['Created', <Time value={group.created_at} />],
              ]}
            />
          </Card>
          <Rules project={project} group={group} direction="ingress" />
          <Rules project={project} group={group} direction="egress" />
        </>
      )}
    </DetailPage>
  );
}

function Rules({ project, group, direction }: { project: string; group: Group; direction: Direction }) {
  const isIngress = direction === 'ingress';
  const describe = (rule: Vmc['SecurityRule']) => `${rule.traffic} ${isIngress ? 'from' : 'to'} ${rule.peer}`;
  const remove = (rule: Vmc['SecurityRule']) =>
    openConfirm({
      title: 'Remove rule',
      description: `${isIngress ? 'Incoming' : 'Outgoing'} ${describe(rule)} will be dropped for ${plural(group.vms?.length ?? 0, 'VM')}, unless another rule allows it.`,
      submitLabel: 'Remove rule',
      loses: [],
      cli: cli('security-group', 'revoke', group.name, ruleFlags([rule]), flag('project', project)),
      onSubmit: () => changeRules(project, group.name, { remove: [rule] }),
    });
  return (
    <Section
      title={isIngress ? 'Ingress rules' : 'Egress rules'}
      actions={
        <Button
          icon={Plus}
          permission="vmc.securitygroup.update"
          onClick={() => openForm(AddRule, { project, group, direction })}
        >
          Add {direction} rule
        </Button>
      }
    >
      <Table
        label={`${direction} rules`}
        rows={group.rules.filter((rule) => rule.direction === direction)}
        searchable={false}
        rowKey={describe}
        empty={{
          icon: Shield,
          title: `No ${direction} rules`,
          description: `This group allows no ${isIngress ? 'incoming' : 'outgoing'} connections.`,
        }}
        columns={[
          { header: 'Protocol', width: '25%', value: (rule) => rule.traffic.split(':')[0] },
          { header: 'Ports', width: '25%', value: (rule) => rule.traffic.split(':')[1] ?? 'all' },
          {
            header: isIngress ? 'Source' : 'Destination',
            value: (rule) => rule.peer,
            cell: (rule) => <Mono>{rule.peer}</Mono>,
          },
        ]}
        rowActions={(rule) => [
          { label: 'Remove', danger: true, permission: 'vmc.securitygroup.update', run: () => remove(rule) },
        ]}
      />
    </Section>
  );
}
