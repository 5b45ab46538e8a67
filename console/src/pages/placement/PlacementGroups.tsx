import { useQuery } from '@tanstack/react-query';
import { Group, Plus } from 'lucide-react';
import { listAll, unwrap, vmc, type Vmc } from '../../api/client';
import { ifMatch } from '../../api/versions';
import {
  Button,
  Checkbox,
  FormDialog,
  LABELS_COLUMN,
  NameField,
  Page,
  RadioGroup,
  Table,
  Time,
  useForm,
  useProject,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import {
  boolFlag,
  editCurrent,
  labelActions,
  TextButton,
  VmLink,
  inPath,
  openConfirm,
  openDetails,
  openForm,
  type Closable,
} from '../shared';

const POLICIES = { apart: 'anti-affinity', together: 'affinity' };

export function PlacementGroups() {
  const project = useProject();
  const query = useQuery({
    queryKey: ['placement-groups', project],
    queryFn: () =>
      listAll((query) => vmc.GET('/v1/projects/{project}/groups', { params: { ...inPath(project), query } })),
  });
  const remove = (group: string) =>
    openConfirm({
      title: `Delete placement group ${group}`,
      submitLabel: 'Delete group',
      loses: [`The placement group ${group}`],
      cli: cli('vm', 'placement-group', 'delete', group, flag('project', project)),
      onSubmit: () => vmc.DELETE('/v1/projects/{project}/groups/{group}', { params: { path: { project, group } } }),
    });
  return (
    <Page
      title="Placement groups"
      description="Keep VMs on different nodes, or on the same one."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          permission="vmc.group.create"
          onClick={() => openForm(GroupForm, { project })}
        >
          Create group
        </Button>
      }
    >
      <Table
        label="placement groups"
        query={query}
        rowKey={(group) => group.name}
        empty={{
          icon: Group,
          title: 'No placement groups',
          description: 'Create a group, then choose it when you create a VM.',
        }}
        columns={[
          {
            header: 'Name',
            value: (group) => group.name,
            cell: ({ name }) => (
              <TextButton onClick={() => openDetails(name, <Members project={project} group={name} />)}>
                {name}
              </TextButton>
            ),
          },
          { header: 'Policy', value: (group) => POLICIES[group.rule] },
          { header: 'Enforcement', secondary: true, value: (group) => (group.strict ? 'required' : 'preferred') },
          { header: 'VMs', align: 'right', value: (group) => group.vms },
          {
            header: 'Created',
            secondary: true,
            value: (group) => group.created_at,
            cell: (group) => <Time value={group.created_at} />,
          },
          LABELS_COLUMN,
        ]}
        rowActions={(group) => [
          {
            label: 'Edit',
            permission: 'vmc.group.create',
            run: () =>
              editCurrent(
                vmc.GET('/v1/projects/{project}/groups/{group}', { params: { path: { project, group: group.name } } }),
                (existing) => openForm(GroupForm, { project, existing }),
              ),
          },
          labelActions.placementGroup(project, group),
          {
            label: 'Delete',
            danger: true,
            permission: 'vmc.group.delete',
            disabled: group.vms > 0 && 'It has VMs',
            run: () => remove(group.name),
          },
        ]}
      />
    </Page>
  );
}

function Members({ project, group }: { project: string; group: string }) {
  const query = useQuery({
    queryKey: ['placement-groups', project, group],
    queryFn: async () =>
      (await unwrap(vmc.GET('/v1/projects/{project}/groups/{group}', { params: { path: { project, group } } })))
        .members ?? [],
  });
  return (
    <Table
      label="members"
      query={query}
      searchable={false}
      rowKey={(member) => member.name}
      empty={{ title: 'No VMs in this group' }}
      columns={[
        { header: 'VM', cell: ({ name }) => <VmLink project={project} vm={name} /> },
        { header: 'Node', value: (member) => member.node },
      ]}
    />
  );
}

/** Creates a placement group, or edits `existing`. */
function GroupForm({ project, existing, onClose }: { project: string; existing?: Vmc['Group'] } & Closable) {
  const { values, bind } = useForm({
    name: existing?.name ?? '',
    rule: existing?.rule ?? 'apart',
    strict: !!existing?.strict,
  });
  const { name, rule, strict } = values;
  const words = existing ? ['update', name, boolFlag('strict', strict)] : ['create', name, flag('strict', strict)];
  return (
    <FormDialog
      title={existing ? `Edit placement group ${name}` : 'Create placement group'}
      submitLabel={existing ? 'Save' : 'Create group'}
      onClose={onClose}
      cli={cli('vm', 'placement-group', words, flag(rule, true), flag('project', project))}
      terraform={terraform('hearth_placement_group', name, { project, name, policy: POLICIES[rule], strict })}
      onSubmit={() =>
        existing
          ? vmc.PATCH('/v1/projects/{project}/groups/{group}', {
              params: { path: { project, group: name } },
              headers: ifMatch(existing),
              body: { rule, strict },
            })
          : vmc.POST('/v1/projects/{project}/groups', { params: inPath(project), body: values })
      }
    >
      {!existing && <NameField {...bind('name')} />}
      <RadioGroup
        label="Policy"
        options={[
          { value: 'apart', label: 'Anti-affinity' },
          { value: 'together', label: 'Affinity' },
        ]}
        hint={rule === 'apart' ? 'Each VM runs on a different node.' : 'All VMs run on the same node.'}
        {...bind('rule')}
      />
      <Checkbox
        label="Strict"
        hint="Refuse a VM that cannot satisfy the policy, instead of placing it anyway."
        {...bind('strict')}
      />
    </FormDialog>
  );
}
