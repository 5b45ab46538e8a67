import { useQuery } from '@tanstack/react-query';
import { Download } from 'lucide-react';
import { request } from '../../api/client';
import { ActionButton, Card, CodeBlock, Link, Message, Notice, Page, Table, useProject } from '../../kit';
import { cli, flag, hclQuote } from '../../lib/command';
import { formatBytes } from '../../lib/format';
import { downloadFile } from '../shared';

const DOWNLOADS = `${import.meta.env.BASE_URL}downloads`;

const contentsOf = (name: string) =>
  name.startsWith('terraform-')
    ? 'Terraform provider'
    : name.startsWith('SHA256')
      ? 'Checksums'
      : name.startsWith('hearth-linux')
        ? 'CLI, as installed on this node'
        : 'CLI';

async function downloadCa() {
  const { ca } = (await (await request('/.well-known/hearth')).json()) as { ca: string };
  downloadFile(new Blob([ca]), 'ca.crt');
}

const providerBlock = (project: string) => `terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

provider "hearth" {
  project = ${hclQuote(project || 'default')}
}`;

export function Tools() {
  const project = useProject();
  const query = useQuery({
    queryKey: ['downloads'],
    queryFn: async () => (await (await request(DOWNLOADS)).json()) as { name: string; size_bytes: number }[],
  });
  return (
    <Page
      title="CLI and Terraform"
      description="Use this cluster from your own computer."
      actions={<ActionButton action={{ label: 'Download CA certificate', icon: Download, run: downloadCa }} />}
    >
      <Table
        label="downloads"
        query={query}
        searchable={false}
        rowKey={(file) => file.name}
        empty={{ icon: Download, title: 'No downloads' }}
        columns={[
          {
            header: 'File',
            cell: ({ name }) => (
              <a
                className="wrap"
                href={`${DOWNLOADS}/${encodeURIComponent(name)}`}
                download={name.startsWith('hearth-linux') ? 'hearth' : name}
              >
                {name}
              </a>
            ),
          },
          { header: 'Contents', cell: (file) => contentsOf(file.name) },
          { header: 'Size', align: 'right', cell: (file) => formatBytes(file.size_bytes) },
        ]}
      />
      {query.data?.every(({ name }) => !name.startsWith('terraform-')) && (
        <Notice title="The provider and the CLI for other systems come with a release">
          <p>
            An administrator offers them here by copying the release’s files to <code>downloads/</code> in the data
            directory of each control-plane node.
          </p>
        </Notice>
      )}
      <Card
        title="Sign in with the CLI"
        description={
          <Message text="Make `hearth` executable and put it on your `PATH`. Leave out `--ca` if your system trusts this address." />
        }
      >
        <CodeBlock text={cli('login', flag('url', location.origin), flag('ca', 'ca.crt'), flag('project', project))} />
      </Card>
      <Card
        title="Terraform and OpenTofu"
        description={
          <Message text="Copy the provider’s archive, unopened, to `~/.terraform.d/plugins/hearth.internal/hearth/hearth/`. It uses the CLI’s session." />
        }
      >
        <CodeBlock text={providerBlock(project)} />
      </Card>
      <p className="muted">
        For scripts, create an <Link to="/api-keys">API key</Link>. The REST API is described in{' '}
        <a href="/openapi.json">openapi.json</a>.
      </p>
    </Page>
  );
}
