import { useQuery } from '@tanstack/react-query';
import { serviceUrl, unwrap, vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  FileField,
  FormDialog,
  NameField,
  Notice,
  RadioGroup,
  TextField,
  toast,
  useCan,
  useForm,
} from '../../kit';
import { cli, flag, terraform } from '../../lib/command';
import { catalogQuery, inPath, NameSelect, operands, useTransfer, VmSelect, type Closable } from '../shared';

const SOURCES = [
  { value: 'upload', label: 'Upload' },
  { value: 'catalog', label: 'Catalog' },
  { value: 'url', label: 'URL' },
  { value: 'vm', label: 'From VM' },
] as const;

const ENDINGS = /(\.(qcow2?|raw|img|vmdk|vhdx?|vdi|qed|ova|iso|box|xz|gz|zstd?|bz2|zip|tar|tgz|txz|tbz2))+$/;
const NAME_RULE = 'Lowercase letters, digits, dots and hyphens, starting with a letter.';

/** The image name that the CLI derives from a file name or URL. */
function nameOf(path: string): string {
  const stem = (path.split(/[?#]/)[0]?.split('/').at(-1) ?? '').toLowerCase().replace(ENDINGS, '');
  const name = stem
    .replace(/[^a-z0-9.]+/g, '-')
    .replace(/^[.-]+/, '')
    .replace(/^(?=\d)/, 'image-');
  return name.slice(0, 63).replace(/[.-]+$/, '');
}

interface AddImageProps extends Closable {
  project: string;
  /** The image of the catalog to start with. */
  catalogImage?: string;
  onImported?: (image: Vmc['ProjectImage']) => void;
}

export function AddImage({ project, catalogImage, onImported, onClose }: AddImageProps) {
  const { values, bind } = useForm({
    source: (catalogImage ? 'catalog' : 'upload') as (typeof SOURCES)[number]['value'],
    file: undefined as File | undefined,
    name: undefined as string | undefined,
    catalog: catalogImage ?? '',
    mirror: '',
    url: '',
    vm: '',
    checksum: '',
  });
  const { source, file, catalog, mirror, url, vm } = values;
  const transfer = useTransfer();
  const mayChooseUrl = useCan('root')('vmc.image.import');
  const images = useQuery(catalogQuery);
  const known = images.data?.find((image) => image.name === catalog);
  const origin = { upload: file?.name ?? '', catalog, url, vm }[source];
  const name = values.name ?? nameOf(origin);
  const checksum = source === 'upload' || source === 'url' ? values.checksum.trim() : '';

  async function importImage(): Promise<Vmc['ProjectImage']> {
    const params = inPath(project);
    if (source === 'upload' && file) {
      const path = `/v1/projects/${project}/images/${encodeURIComponent(name)}${checksum && `?sha256=${checksum}`}`;
      return JSON.parse(
        await transfer.send(serviceUrl('plasmavmc', path), file, 'Checking and converting the image…'),
      ) as Vmc['ProjectImage'];
    }
    if (source === 'vm') {
      return transfer.run('Copying the disk…', (signal) =>
        unwrap(vmc.POST('/v1/projects/{project}/images', { params, body: { name, vm }, signal })),
      );
    }
    const body =
      source === 'url'
        ? { name, url, checksum: checksum || undefined }
        : { name, catalog, mirror: mirror || undefined };
    return transfer.run('The server is downloading the image…', (signal) =>
      unwrap(vmc.POST('/v1/projects/{project}/image-downloads', { params, body, signal })),
    );
  }

  const command =
    source === 'vm'
      ? cli('image', 'create', name, flag('from-vm', vm), flag('project', project))
      : cli(
          'image',
          'import',
          flag('name', name),
          flag('checksum', checksum),
          source === 'catalog' && flag('mirror', mirror),
          flag('project', project),
          operands(origin),
        );
  // The provider verifies only a SHA-256.
  const hasBlock = source !== 'vm' && /^([0-9a-f]{64})?$/i.test(checksum);
  const block = terraform('hearth_image', name, {
    project,
    name,
    source_file: source === 'upload' ? origin : undefined,
    source_url: source === 'url' ? url : undefined,
    ...(source === 'catalog' && { catalog, mirror }),
    sha256: checksum,
  });
  return (
    <FormDialog
      title="Add image"
      submitLabel="Import image"
      onClose={onClose}
      cli={command}
      terraform={hasBlock ? block : undefined}
      onSubmit={async () => {
        const image = await importImage();
        toast.success(`Imported image ${name}`, image.warnings?.join('; '));
        onImported?.(image);
      }}
    >
      <RadioGroup label="Source" options={SOURCES} {...bind('source')} />
      {source === 'upload' && (
        <FileField
          label="File"
          required={!file}
          hint="qcow2, raw, vmdk, vhd, vhdx, vdi, ova or iso, also compressed, or the archive of a container or kernel image. The format is detected."
          {...bind('file')}
        />
      )}
      {source === 'catalog' && (
        <NameSelect
          label="Distribution"
          query={images}
          hint={
            known
              ? `Downloaded from ${new URL(known.url).host} and verified. Log in as ${known.user}.`
              : 'The current cloud image of its publisher.'
          }
          {...bind('catalog')}
        />
      )}
      {source === 'url' && !mayChooseUrl && (
        <Notice tone="warning">
          <p>
            The server downloads from a URL only for holders of <code>vmc.image.import</code>. Upload the file, or run
            the command below.
          </p>
        </Notice>
      )}
      {source === 'url' && (
        <TextField
          label="Image URL"
          type="url"
          required
          placeholder="https://example.com/disk.qcow2"
          {...bind('url')}
        />
      )}
      {source === 'url' && (
        <TextField
          label="Checksum"
          required={url.startsWith('http:')}
          hint="A SHA-256 or SHA-512, or the URL of a checksum file. Required for plain HTTP."
          {...bind('checksum')}
        />
      )}
      {source === 'vm' && (
        <VmSelect
          project={project}
          hint="The image contains all of its root disk, including keys and passwords."
          {...bind('vm')}
        />
      )}
      <NameField
        {...bind('name')}
        value={name}
        pattern="[a-z]([a-z0-9.\-]*[a-z0-9])?"
        hint={NAME_RULE}
        title={NAME_RULE}
      />
      {source === 'upload' && (
        <Advanced>
          <TextField
            label="SHA-256"
            pattern="[0-9a-fA-F]{64}"
            title="64 hexadecimal digits"
            hint="The upload is refused unless it matches."
            {...bind('checksum')}
          />
        </Advanced>
      )}
      {source === 'catalog' && (
        <Advanced>
          <TextField
            label="Mirror"
            type="url"
            hint="Replaces the publisher's scheme and host. For cluster administrators."
            {...bind('mirror')}
          />
        </Advanced>
      )}
      {transfer.progress}
    </FormDialog>
  );
}
