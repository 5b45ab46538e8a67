import { useQuery } from '@tanstack/react-query';
import { Download, Plus } from 'lucide-react';
import { aegis, listAll, unwrap, type Aegis } from '../../api/client';
import { Badge, Button, Card, Loaded, Notice, Page, Properties, Section, Table, Time, toast } from '../../kit';
import { cli } from '../../lib/command';
import { capitalize } from '../../lib/format';
import { Chips, downloadFile, Mono, openConfirm, openPrompt, openSettings, Warnings } from '../shared';

const permission = 'iam.signingkey.rotate';
const CA_STEPS = {
  prepare: [
    'Prepare a new CA',
    'It becomes trusted, but does not sign yet. Give its certificate to all clients and browsers.',
  ],
  activate: [
    'Activate the new CA',
    'All processes get certificates from it. Clients that do not trust it can no longer connect.',
  ],
  retire: ['Retire the previous CA', 'The certificates that it has signed become invalid.'],
} as const;

const rotateAll = () =>
  openConfirm({
    title: 'Rotate all cluster keys',
    description: 'Replaces the seal keys, the token signing key and the CA.',
    submitLabel: 'Rotate keys',
    typeToConfirm: 'rotate',
    loses: [
      'All access tokens and database certificates',
      'Access from clients and browsers, until they trust the new pki/ca.crt of a node',
    ],
    cli: cli('cluster', 'rotate-keys'),
    onSubmit: () => aegis.POST('/v1/key-rotation', { body: {} }),
  });

const rotateSigningKey = () =>
  openSettings<Aegis['KeyRotation']>({
    title: 'Rotate the token signing key',
    description: 'The new key signs after 3 minutes, and the old one is removed 15 minutes later.',
    submitLabel: 'Rotate key',
    settings: {
      at_once: { label: 'Revoke the old key and its tokens now', kind: 'checkbox', hint: 'If it is compromised.' },
    },
    cli: ({ flags }) => cli('iam', 'rotate-signing-key', flags),
    onSubmit: ({ values }) =>
      aegis.POST('/v1/signing-keys', { body: values }).then(() => toast.success('Published a new signing key')),
  });

const addIssuer = () =>
  openSettings<Aegis['IssuerUrl']>({
    title: 'Add or extend an issuer',
    description: 'Its tokens are accepted for 90 days from now.',
    submitLabel: 'Add issuer',
    settings: { url: { label: 'URL', required: true, placeholder: 'https://id.example.org' } },
    cli: ({ values }) => cli('iam', 'issuer', 'add', values.url),
    onSubmit: ({ values }) => aegis.POST('/v1/issuers', { body: values }),
  });

const deleteIssuer = (url: string) =>
  openPrompt({
    title: `Delete issuer ${url}`,
    description: 'Applications that still use it can no longer sign users in.',
    submitLabel: 'Delete issuer',
    danger: true,
    cli: cli('iam', 'issuer', 'delete', url),
    onSubmit: () => aegis.DELETE('/v1/issuers', { params: { query: { url } } }),
  });

export function ClusterKeys() {
  const rotation = useQuery({ queryKey: ['key-rotation'], queryFn: () => unwrap(aegis.GET('/v1/key-rotation')) }).data;
  const authorities = useQuery({ queryKey: ['authorities'], queryFn: () => unwrap(aegis.GET('/v1/authorities')) });
  const issuers = useQuery({
    queryKey: ['issuers'],
    queryFn: () => listAll((query) => aegis.GET('/v1/issuers', { params: { query } })),
  });
  return (
    <Page
      title="Keys and issuers"
      description="What the cluster signs certificates and tokens with."
      actions={
        <>
          <Button permission={permission} onClick={rotateSigningKey}>
            Rotate signing key
          </Button>
          <Button permission={permission} onClick={rotateAll}>
            Rotate all keys
          </Button>
        </>
      }
    >
      {rotation && rotation.phase !== 'idle' && (
        <Notice title={`Key rotation: ${rotation.phase.replaceAll('_', ' ')}`}>
          {rotation.waiting_for.length > 0 && <p>Waiting for {rotation.waiting_for.join(', ')}.</p>}
        </Notice>
      )}
      <Warnings
        items={rotation?.exposed_to.map(
          (machine) => `the removed machine \`${machine}\` has valid copies of the keys; rotate them all`,
        )}
      />
      <Loaded query={authorities}>{(loaded) => <Authority {...loaded} />}</Loaded>
      <Section
        title="Token issuers"
        actions={
          <Button icon={Plus} permission={permission} onClick={addIssuer}>
            Add issuer
          </Button>
        }
      >
        <Table
          label="issuers"
          query={issuers}
          searchable={false}
          rowKey={(issuer) => issuer.url}
          empty={{ title: 'No issuers' }}
          columns={[
            { header: 'URL', cell: (issuer) => <Mono>{issuer.url}</Mono> },
            {
              header: 'Expires',
              cell: (issuer) =>
                issuer.current ? <Badge tone="success">in use</Badge> : <Time value={issuer.expires_s * 1000} />,
            },
          ]}
          rowActions={({ url, current }) => [
            {
              label: 'Delete',
              permission,
              danger: true,
              disabled: current && 'It is in use',
              run: () => deleteIssuer(url),
            },
          ]}
        />
      </Section>
    </Page>
  );
}

function Authority({ bundle, behind }: Aegis['Authorities']) {
  const step = bundle.next ? 'activate' : bundle.previous ? 'retire' : 'prepare';
  const [title, description] = CA_STEPS[step];
  const advance = () =>
    openPrompt({
      title,
      description,
      submitLabel: capitalize(step),
      danger: step !== 'prepare',
      cli: cli('iam', 'authority', step),
      onSubmit: () => aegis.POST('/v1/authorities', { body: { step } }),
    });
  return (
    <Card
      title="Certificate authority"
      actions={
        <>
          <Button icon={Download} onClick={() => downloadFile(new Blob([bundle.certificates]), 'ca.crt')}>
            Download ca.crt
          </Button>
          <Button permission="iam.authority.rotate" onClick={advance}>
            {title}
          </Button>
        </>
      }
    >
      <Properties
        items={[
          ['Signing', <Mono>{bundle.signing}</Mono>],
          ['Prepared', <Mono>{bundle.next}</Mono>],
          ['Previous', <Mono>{bundle.previous}</Mono>],
          ['Pending processes', <Chips items={behind} />],
        ]}
      />
    </Card>
  );
}
