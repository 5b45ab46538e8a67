//! `hearth vm update`, and the formatting of a VM's pending changes.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::settings::{PendingChange, VmDetails};
use plasmavmc_client::update::VmUpdate;
use serde_json::Value;

use super::vm::{parse_vm_name, wait_and_show};
use super::{Env, guest_data};
use crate::cli::vm_update::VmUpdateArgs;
use crate::failure::fail;
use crate::output::{bytes, note};

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, args: VmUpdateArgs) -> Result<()> {
    let name = parse_vm_name(&args.vm)?;
    let mut update = VmUpdate::default();
    update.name = args.name;
    update.description = args.description;
    update.vcpus = args.cpus;
    update.memory_bytes = args.memory;
    update.disk_bytes = args.disk;
    update.restart = args.restart;
    update.ha = args.ha;
    // A label without a value is removed.
    for key in args.remove_label {
        update.labels.insert(key, None);
    }
    for (key, value) in args.label {
        if update.labels.insert(key.clone(), Some(value)) == Some(None) {
            let message = format!("the label `{key}` is both set and removed");
            return Err(fail(
                ErrorKind::InvalidArgument,
                message,
                "omit one of the two options",
            ));
        }
    }
    if args.clear_ssh_keys || !args.ssh_key.is_empty() {
        update.ssh_keys = Some(guest_data::ssh_keys(&args.ssh_key)?);
    }
    update.user_data = match &args.user_data {
        Some(file) => Some(guest_data::user_data(file)?),
        None if args.clear_user_data => Some(String::new()),
        None => None,
    };
    update.settings = args.settings.patch()?;
    let vm = client.update_vm(project, &name, &update, None).await?;
    print_warnings(&vm);
    wait_and_show(env, client, vm, &args.wait).await
}

pub(super) fn print_warnings(vm: &VmDetails) {
    for warning in &vm.warnings {
        note(format!("warning: {warning}"));
    }
}

/// Returns the `hearth vm show` fields for labels and pending changes. Empty values are not printed.
pub(super) fn rows(vm: &VmDetails) -> [(&'static str, String); 2] {
    let labels = std::collections::BTreeMap::from(vm.labels.clone());
    let labels: Vec<String> = labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let pending: Vec<String> = vm.pending.iter().map(describe).collect();
    // Until the node has observed a change, it is not known whether the change needs a reboot.
    let heading = if vm.observed_generation < vm.generation {
        "pending"
    } else {
        "pending reboot"
    };
    [("labels", labels.join(", ")), (heading, pending.join(", "))]
}

fn describe(change: &PendingChange) -> String {
    let field = change.field.rsplit('.').next().unwrap_or_default();
    if field == "guest_data" {
        return "SSH keys and user data".to_owned();
    }
    let size_field = field.strip_suffix("_bytes");
    let text = |value: &Value| {
        if size_field.is_some()
            && let Some(size) = value.as_u64()
        {
            return bytes(size);
        }
        match value {
            Value::Null => "default".to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        }
    };
    let name = size_field
        .unwrap_or(field)
        .replace("vcpus", "cpus")
        .replace('_', " ");
    format!("{name} {} -> {}", text(&change.current), text(&change.desired))
}
