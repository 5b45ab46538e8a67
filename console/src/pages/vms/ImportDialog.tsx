import { serviceUrl, type Vmc } from '../../api/client';
import { Checkbox, Dialog, FileField, FormDialog, Message, NameField, openDialog, TextField, useForm } from '../../kit';
import { cli, flag } from '../../lib/command';
import { operands, useTransfer, type Closable } from '../shared';

const advanced = true;
const OVERRIDES: Settings<Record<string, string | number>> = {
volume_class: { label: 'Storage class', options: CLASSES.slice(1), placeholder: 'Local' },
pool: { label: 'Storage pool', narrow: true, placeholder: 'Default' },
vcpus: { label: 'vCPUs', kind: 'number', placeholder: 'As in the file', flag: 'cpus', advanced },
memory_bytes: { label: 'Memory', kind: 'size', placeholder: 'As in the file', flag: 'memory', advanced },
disk_bus: { label: 'Disk bus', options: BUSES, placeholder: 'As in the file', advanced },
nic_model: { label: 'NIC model', options: NIC_MODELS, placeholder: 'As in the file', advanced },
};

export function ImportDialog({ project, onClose }: { project: string } & Closable) {
  const { values, bind } = useForm({ file: undefined as File | undefined, name: '', networks: '', newIdentity: false });
  const { file, name, networks, newIdentity } = values;
  const transfer = useTransfer(); const overrides = useSettings(OVERRIDES);
  async function submit() {
    if (!file) return;
    const query = new URLSearchParams({ name, networks, new_identity: String(newIdentity) });
    for (const [key, value] of Object.entries(overrides.values)) query.set(key, String(value));
const url = serviceUrl('plasmavmc', `/v1/projects/${project}/vm-imports?${query}`);
    const { warnings } = JSON.parse(await transfer.send(url, file, 'Writing the disks…', 'POST')) as Vmc['VmImport'];
    openDialog((close) => (
      <Dialog title={`Imported ${name}`} description="Shut its original down before you start it." onClose={close}>
        <div className="dialog-body">
          {warnings.map((text) => (
            <p key={text}>
              <Message text={text} />
            </p>
          ))}
        </div>
      </Dialog>
    ));
  }
  return (
    <FormDialog
      title="Import VM"
      description="Proxmox, libvirt and VMware configurations with separate disks, and very large VMs, need the command line."
      submitLabel="Import"
      onClose={onClose}
      onSubmit={submit}
      cli={cli(
        'vm',
        'import',
        flag('name', name),
        flag('network', networks),
        flag('new-identity', newIdentity),
        overrides.flags, flag('project', project),
        operands(file?.name ?? ''),
      )}
    >
      <FileField label="OVA or Proxmox backup" required {...bind('file')} />
      <NameField {...bind('name')} />
      <TextField
        label="Networks"
        placeholder="vmbr0=lan, vmbr1=none"
        hint="A VM with several NICs needs a network for each."
        {...bind('networks')}
      />
      <Checkbox
        label="New UUID and MAC addresses"
        hint="For a copy that runs beside its original."
        {...bind('newIdentity')}
      />
      {overrides.fields}{transfer.progress}
    </FormDialog>
  );
}
