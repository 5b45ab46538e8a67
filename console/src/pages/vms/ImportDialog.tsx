import { serviceUrl, type Vmc } from '../../api/client';
import { Checkbox, Dialog, FileField, FormDialog, Message, NameField, openDialog, TextField, useForm } from '../../kit';
import { cli, flag } from '../../lib/command';
import { operands, useTransfer, type Closable } from '../shared';

export function ImportDialog({ project, onClose }: { project: string } & Closable) {
  const { values, bind } = useForm({ file: undefined as File | undefined, name: '', networks: '', newIdentity: false });
  const { file, name, networks, newIdentity } = values;
  const transfer = useTransfer();
  async function submit() {
    if (!file) return;
    const query = new URLSearchParams({ name, networks, new_identity: String(newIdentity) });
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
        flag('project', project),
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
      {transfer.progress}
    </FormDialog>
  );
}
