//! `hearth vm inventory`: lists VMs in the JSON format that Ansible expects from an inventory script.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use hearth_types::{ErrorKind, ListOptions};
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::VmState;
use serde_json::{Map, Value, json};

use super::env::Env;
use super::listing;
use super::vm::show::floating_ips;
use crate::cli::inventory::Inventory;
use crate::failure::fail;
use crate::output::{Format, Output};

pub(super) async fn run(env: &Env, args: Inventory) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project_vms = listing::collect(
        env,
        &client,
        &ListOptions::default(),
        args.projects,
        async |client, project| {
            let no_limit = usize::MAX;
            let vms = client.all_vm_details(project, no_limit).await?;
            Ok(vms.into_iter().map(VmDetails::with_addresses_in_use).collect())
        },
    )
    .await?;
    let mut vms = Vec::from_iter(project_vms.into_iter().map(|(_, vm)| vm));
    vms.retain(|vm| vm.state != VmState::Deleting);
    let document = match args.host {
        Some(host) if !args.list => {
            let vm = vms.iter().find(|vm| vm.dns_name == host).ok_or_else(|| {
                fail(
                    ErrorKind::NotFound,
                    format!("the inventory has no host `{host}`"),
                    "hosts are named VM.PROJECT.DOMAIN; `hearth vm inventory --list` shows them",
                )
            })?;
            host_variables(vm)
        }
        _ => inventory(&vms),
    };
    // The document has no table form, so JSON is the default.
    let format = match env.out.format {
        Format::Table => Format::Json,
        chosen => chosen,
    };
    Output { format, ..env.out }.show(&document, &[])
}

fn inventory(vms: &[VmDetails]) -> Value {
    let mut members: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    let mut variables = Map::new();
    for vm in vms {
        for group in groups(vm) {
            members.entry(group).or_default().insert(&vm.dns_name);
        }
        variables.insert(vm.dns_name.clone(), host_variables(vm));
    }
    let mut document = Map::new();
    // With `_meta`, Ansible does not call the script again for each host.
    document.insert("_meta".to_owned(), json!({ "hostvars": variables }));
    for (group, hosts) in members {
        document.insert(group, json!({ "hosts": hosts }));
    }
    document.into()
}

fn groups(vm: &VmDetails) -> Vec<String> {
    let mut groups = vec![
        "hearth".to_owned(),
        format!("project_{}", vm.project),
        format!("state_{}", state(vm)),
    ];
    groups.extend(vm.node.iter().map(|node| format!("node_{node}")));
    for (key, value) in vm.labels.iter() {
        groups.push(format!("label_{key}"));
        if !value.is_empty() {
            groups.push(format!("label_{key}_{value}"));
        }
    }
    // Ansible's group names are Python identifiers.
    let identifier = |group: &String| group.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    groups.iter().map(identifier).collect()
}

fn state(vm: &VmDetails) -> &'static str {
    if vm.paused { "paused" } else { vm.state.as_str() }
}

fn host_variables(vm: &VmDetails) -> Value {
    // Ansible's JSON decoder treats keys such as `__ansible_vault` specially, so they are left out.
    let labels = vm.labels.iter().filter(|(key, _)| !key.starts_with("__ansible"));
    let labels: Map<_, _> = labels
        .map(|(key, value)| (key.to_owned(), literal(value)))
        .collect();
    json!({
        "ansible_host": reachable_address(vm).unwrap_or_else(|| vm.dns_name.clone()),
        "hearth_address": vm.address,
        "hearth_id": vm.id,
        "hearth_name": vm.name,
        "hearth_project": vm.project,
        "hearth_state": state(vm),
        "hearth_node": vm.node,
        "hearth_image": vm.image,
        "hearth_network": vm.network,
        "hearth_floating_ips": floating_ips(vm),
        "hearth_vcpus": vm.vcpus,
        "hearth_memory_bytes": vm.memory_bytes,
        "hearth_labels": labels,
    })
}

/// Returns the address at which a host outside the VM's network can reach it. A private network has no route from
/// outside, so there a floating IP comes first, and then a NIC in the shared network.
fn reachable_address(vm: &VmDetails) -> Option<String> {
    let own = vm.address.map(|address| address.to_string());
    let is_in_shared_network = vm.network.is_none();
    if is_in_shared_network && own.is_some() {
        return own;
    }
    let shared_nic = vm.nics.iter().find(|nic| nic.network.is_none());
    let shared = shared_nic
        .and_then(|nic| nic.address)
        .map(|address| address.to_string());
    floating_ips(vm).into_iter().next().or(shared).or(own)
}

/// Returns `text` as a value that Ansible takes literally. Ansible evaluates variables as Jinja templates,
/// which can run commands on its control node. Any text that is not plainly harmless is therefore marked
/// "unsafe", which turns the evaluation off.
fn literal(text: &str) -> Value {
    let is_harmless = text
        .chars()
        .all(|c| c.is_alphanumeric() || " -_./:@,=".contains(c));
    if is_harmless {
        text.into()
    } else {
        json!({ "__ansible_unsafe": text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(name: &str, project: &str, labels: &Value) -> VmDetails {
        let id = "01900000-0000-7000-8000-000000000001";
        serde_json::from_value(json!({
            "id": id, "name": name, "project": project, "project_id": id, "image": "tiny", "image_id": id,
            "vcpus": 1, "memory_bytes": 1, "disk_bytes": 1, "desired_power": "on", "state": "running",
            "dns_name": format!("{name}.{project}.test"), "address": "10.77.0.2", "labels": labels,
            "floating_ips": [{"name": "www", "address": "192.0.2.7", "nic": 0}],
            "epoch": 1, "generation": 1, "observed_generation": 1, "created_at": "2030-01-01T00:00:00Z",
        }))
        .unwrap()
    }

    #[test]
    fn hosts_are_grouped_by_project_and_label() {
        let document = inventory(&[
            vm("web", "my-shop", &json!({"app.io/role": "front end"})),
            vm("web", "blog", &json!({"app.io/role": ""})),
        ]);
        let shop = "web.my-shop.test";
        let blog = "web.blog.test";
        assert_eq!(document["project_my_shop"]["hosts"], json!([shop]));
        assert_eq!(document["label_app_io_role"]["hosts"], json!([blog, shop]));
        assert_eq!(document["label_app_io_role_front_end"]["hosts"], json!([shop]));
        assert_eq!(document["_meta"]["hostvars"][blog]["ansible_host"], "10.77.0.2");
        assert_eq!(
            document["_meta"]["hostvars"][blog]["hearth_floating_ips"],
            json!(["192.0.2.7"])
        );
        assert_eq!(inventory(&[]), json!({"_meta": {"hostvars": {}}}));
    }

    #[test]
    fn a_vm_in_a_private_network_is_reached_at_its_floating_ip() {
        let mut private = vm("db", "shop", &json!({}));
        private.vm.network = Some("back".to_owned());
        assert_eq!(host_variables(&private)["ansible_host"], "192.0.2.7");
        assert_eq!(host_variables(&private)["hearth_address"], "10.77.0.2");

        // Without one, a jump host can still reach its own address.
        private.floating_ips.clear();
        assert_eq!(host_variables(&private)["ansible_host"], "10.77.0.2");
    }

    #[test]
    fn labels_are_never_templates() {
        let labels = json!({"a": "{{ 6 * 7 }}", "b": "plain", "__ansible_vault": "x"});
        assert_eq!(
            host_variables(&vm("web", "shop", &labels))["hearth_labels"],
            json!({"a": {"__ansible_unsafe": "{{ 6 * 7 }}"}, "b": "plain"})
        );
    }
}
