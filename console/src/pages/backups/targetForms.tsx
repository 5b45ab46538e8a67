import { vmc, type Vmc } from '../../api/client';
import {
  Advanced,
  FieldRow,
  FormDialog,
  NameField,
  NumberField,
  RadioGroup,
  TextArea,
  TextField,
  useForm,
} from '../../kit';
import { cli, flag } from '../../lib/command';
import { NewPasswordFields, ProjectsField, type Closable } from '../shared';

const MIB = 1 << 20;

// Secrets never appear in a command; it names files that hold them.
const PASSPHRASE_FILE = flag('passphrase-file', 'passphrase.txt');
const credentialFlags = (accessKey: string) => [
  flag('s3-access-key', accessKey),
  flag('s3-secret-key-file', 'secret-key.txt'),
];

export function CreateTarget({ onClose }: Closable) {
  const { values, bind } = useForm({
    name: '',
    kind: 's3',
    directory: '',
    endpoint: '',
    bucket: '',
    prefix: '',
    region: '',
    ca: '',
    access_key: '',
    secret_key: '',
    passphrase: '',
    all: true,
    projects: [] as string[],
  });
  const { name, directory, endpoint, bucket, prefix, region, ca, access_key, secret_key, passphrase, all } = values;
  const isS3 = values.kind === 's3';
  const projects = all ? undefined : values.projects;
  const storage = isS3
    ? {
        s3: { endpoint, bucket, prefix, region: region || undefined, ca_certificate: ca || undefined },
        s3_credentials: { access_key, secret_key },
      }
    : { directory };
  const storageFlags = isS3
    ? [
        flag('s3-endpoint', endpoint),
        flag('s3-bucket', bucket),
        flag('s3-prefix', prefix),
        flag('s3-region', region),
        flag('s3-ca-file', ca && 'ca.crt'),
        credentialFlags(access_key),
      ]
    : flag('directory', directory);
  return (
    <FormDialog
      title="Add backup target"
      submitLabel="Add target"
      onClose={onClose}
      disabled={projects?.length === 0}
      cli={cli('backup', 'target', 'create', name, storageFlags, PASSPHRASE_FILE, flag('allow-project', projects))}
      onSubmit={() => vmc.POST('/v1/backup-targets', { body: { name, passphrase, projects, ...storage } })}
    >
      <NameField {...bind('name')} />
      <RadioGroup
        label="Storage"
        options={[
          { value: 's3', label: 'S3 bucket' },
          { value: 'directory', label: 'Directory' },
        ]}
        {...bind('kind')}
      />
      {isS3 ? (
        <>
          <FieldRow>
            <TextField
              label="Endpoint"
              type="url"
              required
              placeholder="https://s3.example.com"
              {...bind('endpoint')}
            />
            <TextField label="Bucket" required {...bind('bucket')} />
          </FieldRow>
          <FieldRow>
            <TextField label="Access key" required {...bind('access_key')} />
            <TextField
              label="Secret key"
              type="password"
              autoComplete="new-password"
              required
              {...bind('secret_key')}
            />
          </FieldRow>
          <Advanced>
            <FieldRow>
              <TextField label="Prefix" {...bind('prefix')} />
              <TextField label="Region" placeholder="us-east-1" {...bind('region')} />
            </FieldRow>
            <TextArea
              label="CA certificate"
              hint="In PEM format, if the system does not trust the endpoint."
              {...bind('ca')}
            />
          </Advanced>
        </>
      ) : (
        <TextField
          label="Path"
          required
          placeholder="/mnt/backups"
          hint="A directory that all control-plane nodes share."
          {...bind('directory')}
        />
      )}
      <NewPasswordFields
        label="Passphrase"
        required
        hint="It encrypts the backups. Keep a copy outside the cluster."
        {...bind('passphrase')}
      />
      <ProjectsField all={bind('all')} projects={bind('projects')} />
    </FormDialog>
  );
}

export function EditTarget({ target, onClose }: { target: Vmc['BackupTarget'] } & Closable) {
  const { values, bind } = useForm({
    all: target.all_projects,
    projects: target.projects ?? [],
    upload: target.upload_limit ? target.upload_limit / MIB : undefined,
    download: target.download_limit ? target.download_limit / MIB : undefined,
    passphrase: '',
    access_key: '',
    secret_key: '',
  });
  const { all, passphrase, access_key, secret_key } = values;
  const projects = all ? undefined : values.projects;
  const body = {
    all_projects: all,
    upload_limit: Math.round((values.upload ?? 0) * MIB),
    download_limit: Math.round((values.download ?? 0) * MIB),
    projects,
    passphrase: passphrase || undefined,
    s3_credentials: access_key ? { access_key, secret_key } : undefined,
  };
  return (
    <FormDialog
      title={`Edit target ${target.name}`}
      submitLabel="Save"
      onClose={onClose}
      disabled={projects?.length === 0}
      cli={cli(
        'backup',
        'target',
        'update',
        target.name,
        flag('all-projects', all),
        flag('allow-project', projects),
        flag('upload-limit', values.upload ? `${values.upload}MiB` : '0'),
        flag('download-limit', values.download ? `${values.download}MiB` : '0'),
        passphrase && PASSPHRASE_FILE,
        access_key && credentialFlags(access_key),
      )}
      onSubmit={() => vmc.PATCH('/v1/backup-targets/{target}', { params: { path: { target: target.name } }, headers: ifMatch(target), body })}
    >
      <ProjectsField all={bind('all')} projects={bind('projects')} />
      <FieldRow>
        <NumberField label="Upload limit" unit="MiB/s" min={1} step="any" placeholder="None" {...bind('upload')} />
        <NumberField label="Download limit" unit="MiB/s" min={1} step="any" placeholder="None" {...bind('download')} />
      </FieldRow>
      <NewPasswordFields
        label="New passphrase"
        placeholder="Unchanged"
        hint="Keep a copy outside the cluster."
        {...bind('passphrase')}
      />
      {target.kind === 's3' && (
        <FieldRow>
          <TextField label="New access key" placeholder="Unchanged" required={!!secret_key} {...bind('access_key')} />
          <TextField
            label="New secret key"
            type="password"
            autoComplete="new-password"
            required={!!access_key}
            {...bind('secret_key')}
          />
        </FieldRow>
      )}
    </FormDialog>
  );
}
