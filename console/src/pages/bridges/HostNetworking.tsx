import { useQuery } from '@tanstack/react-query';
import { unwrap, vmc, type Vmc } from '../../api/client';
import { Button, Card, Checkbox, FormDialog, Loaded, Message, Page, Properties, Table, Tabs, useForm } from '../../kit';
import { cli } from '../../lib/command';
import { Mono, StateBadge, boolFlag, openForm, type Closable } from '../shared';
import { Bridges } from './Bridges';

export function HostNetworking() {
  return (
    <Page title="Host networking" description="How VMs reach the hosts’ LANs, and each other across nodes.">
      <Tabs
        tabs={[
          { id: 'bridges', label: 'Bridged networks', content: <Bridges /> },
          { id: 'overlay', label: 'Overlay', content: <Overlay /> },
        ]}
      />
    </Page>
  );
}

function Overlay() {
  const query = useQuery({ queryKey: ['overlay'], queryFn: () => unwrap(vmc.GET('/v1/overlay')) });
  return (
    <Loaded query={query}>
      {(overlay) => (
        <>
          <Card
            title="Tunnels between nodes"
            actions={
              <Button permission="vmc.overlay.set" onClick={() => editCurrent(vmc.GET('/v1/overlay'), (current) => openForm(EditOverlay, { overlay: current }))}>
                Edit
              </Button>
            }
          >
            <Properties
              items={[
                ['Encryption', overlay.encrypted ? 'WireGuard' : 'Off'],
                ['Shared network', overlay.shared_network_tunneled ? 'Tunneled' : 'Not tunneled'],
              ]}
            />
          </Card>
          <Table
            label="nodes"
            rows={overlay.nodes}
            searchable={false}
            rowKey={(end) => end.node}
            empty={{ title: 'No node runs VMs' }}
            columns={[
              { header: 'Node', value: (end) => end.node },
              { header: 'Address', secondary: true, cell: (end) => <Mono>{end.address}</Mono> },
              { header: 'Transport', cell: (end) => <StateBadge state={end.transport} /> },
              {
                header: 'Problem',
                cell: ({ error, cannot_encrypt }) =>
                  (error || cannot_encrypt) && <Message text={error ?? `Cannot encrypt: ${cannot_encrypt}`} />,
              },
            ]}
          />
        </>
      )}
    </Loaded>
  );
}

function EditOverlay({ overlay, onClose }: { overlay: Vmc['Overlay'] } & Closable) {
  const { values, bind } = useForm({ encrypted: overlay.encrypted, always_tunnel: overlay.always_tunnel });
  return (
    <FormDialog
      title="Edit overlay"
      submitLabel="Save"
      onClose={onClose}
      cli={cli(
        'overlay',
        'update',
        boolFlag('encrypted', values.encrypted),
        boolFlag('always-tunnel', values.always_tunnel),
      )}
      onSubmit={() => vmc.PATCH('/v1/overlay', { headers: ifMatch(overlay), body: values })}
    >
      <Checkbox
        label="Encrypt with WireGuard"
        hint="Traffic between nodes is then encrypted or dropped. Every node must support it."
        {...bind('encrypted')}
      />
      <Checkbox
        label="Always tunnel the shared network"
        hint="Even if all nodes are in one subnet."
        {...bind('always_tunnel')}
      />
    </FormDialog>
  );
}
