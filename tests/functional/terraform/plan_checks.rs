//! Tests changes whose validity depends on the rest of the plan. Valid plans must apply, and invalid ones
//! must destroy nothing. The provider's plan check decides this by running the plan as a dry run on the
//! cluster.
//!
//! Covers: sdk/, terraform/, plasmavmc-store::dry_run, hearth-api::dry_run, chainfire-client::overlay

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;
use serde_json::{Value, json};

use super::tofu::{self, Tofu, expect_failure};

/// The third octet of the subnet of the network `back`.
const INITIAL_THIRD_OCTET: u8 = 0;
const CHANGED_THIRD_OCTET: u8 = 1;

/// The name of a case's project, and its test.
type Case = (&'static str, fn(&Project<'_>) -> Result<()>);

/// Only the first three cases run without `--full`.
const CASES: &[Case] = &[
    ("destroy", an_invalid_configuration_is_destroyed),
    ("unmanaged", unmanaged_vm_blocks_network_replacement),
    ("quota", a_deletion_frees_quota),
    ("address", addresses_are_swapped_and_reused),
    ("name", a_rename_frees_a_name),
    ("replace", a_forced_replacement_shrinks_a_disk),
    ("taint", a_tainted_vm_is_renamed),
    ("block", blocks_are_renamed),
    ("taken", name_and_address_conflicts_destroy_nothing),
];

#[test]
fn valid_plans_apply_and_others_destroy_nothing() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::light_scenario(&[], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let mut failures = Vec::new();
        let case_count = test_env::size(3, CASES.len());
        for (number, &(name, case)) in CASES.iter().enumerate().take(case_count) {
            platform.hearth("project create").arg(name).ok()?;
            let main = json!({
                "terraform": {"required_providers": {"hearth": {"source": "hearth.internal/hearth/hearth"}}},
                "provider": {"hearth": {"project": name}},
                // The first two octets of the case's subnets.
                "locals": {"net": format!("10.{}", 60 + number)},
            });
            let tofu = Tofu::prepare(platform, &mirror, name, &[("main.tf.json", &main.to_string())])?;
            let project = Project { platform, tofu, name };
            if let Err(error) = case(&project) {
                failures.push(format!("case {name}: {error:#}"));
            }
            // Delete the case's VMs, because the node has capacity for only a few.
            for vm in project.vm_fields("name")? {
                project.hearth(&format!("vm delete {vm} --wait"))?;
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    })
}

/// One case's Hearth project and Terraform working directory.
struct Project<'a> {
    platform: &'a Platform,
    tofu: Tofu<'a>,
    name: &'static str,
}

impl Project<'_> {
    fn hearth(&self, words: &str) -> Result<()> {
        self.platform
            .hearth(words)
            .arg("--project")
            .arg(self.name)
            .ok()
            .map(drop)
    }

    fn write(&self, file: &str, resources: &Value) -> Result<()> {
        self.tofu.write(
            &format!("{file}.tf.json"),
            &json!({"resource": resources}).to_string(),
        )
    }

    fn write_network(&self, third_octet: u8) -> Result<()> {
        let subnet = format!("${{local.net}}.{third_octet}.0/24");
        self.write(
            "network",
            &json!({"hearth_network": {"back": {"name": "back", "subnet": subnet}}}),
        )
    }

    /// Replaces the configuration of all VMs. `blocks` maps each block's label to the attributes that differ
    /// from the defaults: a stopped VM of 64 MiB that is named after its label.
    fn write_vms(&self, mut blocks: Value) -> Result<&Self> {
        for (label, vm) in blocks.as_object_mut().context("no blocks")? {
            let defaults = [
                ("name", label.as_str()),
                ("image", "tiny"),
                ("memory", "64MiB"),
                ("running", "false"),
            ];
            for (attribute, value) in defaults {
                vm.as_object_mut()
                    .context("no block")?
                    .entry(attribute)
                    .or_insert(json!(value));
            }
        }
        self.write("vms", &json!({"hearth_vm": blocks}))?;
        Ok(self)
    }

    fn check_applies(&self) -> Result<()> {
        self.check_applies_with("")
    }

    /// Applies the configuration and checks that the next plan is empty.
    fn check_applies_with(&self, options: &str) -> Result<()> {
        self.tofu.command("apply -auto-approve").words(options).ok()?;
        self.tofu.command("plan -detailed-exitcode").ok().map(drop)
    }

    /// Returns `field` of each VM in the project.
    fn vm_fields(&self, field: &str) -> Result<Vec<String>> {
        let vms = self.platform.json(&format!("vm list --project {}", self.name))?;
        let text = |vm: &Value| Ok(vm[field].as_str().context("no such field")?.to_owned());
        vms.as_array().context("no list")?.iter().map(text).collect()
    }

    /// Checks that `command` fails its plan check with `reason` and leaves all VMs in place.
    fn check_rejected_safely(&self, command: &str, reason: &str) -> Result<()> {
        let before = self.vm_fields("id")?;
        let output = expect_failure(self.tofu.command(command))?;
        ensure!(self.vm_fields("id")? == before, "VMs were destroyed: {output}");
        output.expect_text(&["would fail", reason]).map(drop)
    }
}

/// Returns a VM block with a fixed address in the network `back`. `host` is the address's last octet.
fn vm_with_address(name: &str, host: u8) -> Value {
    json!({"name": name, "network": "${hearth_network.back.name}", "address": format!("${{local.net}}.0.{host}")})
}

fn a_deletion_frees_quota(project: &Project<'_>) -> Result<()> {
    // Room for three VMs of 64 MiB.
    project.hearth("quota set --memory 192MiB")?;
    project
        .write_vms(json!({"a": {}, "b": {}, "c": {}}))?
        .check_applies()?;
    // The quota allows either `d` or `e`, but not both.
    project
        .write_vms(json!({"a": {}, "b": {}, "d": {}, "e": {}}))?
        .check_rejected_safely("apply -auto-approve", "quota")?;
    // Deleting `b` and `c` makes room both for `d` and for a larger `a`.
    project
        .write_vms(json!({"a": {"memory": "128MiB"}, "d": {}}))?
        .check_applies()
}

fn addresses_are_swapped_and_reused(project: &Project<'_>) -> Result<()> {
    project.write_network(INITIAL_THIRD_OCTET)?;
    project
        .write_vms(json!({
            "a": vm_with_address("a", 10),
            "b": vm_with_address("b", 11),
            "c": vm_with_address("c", 12),
        }))?
        .check_applies()?;
    // `a` and `b` swap addresses, and `d` takes the address of the deleted `c`.
    project
        .write_vms(json!({
            "a": vm_with_address("a", 11),
            "b": vm_with_address("b", 10),
            "d": vm_with_address("d", 12),
        }))?
        .check_applies()
}

fn a_rename_frees_a_name(project: &Project<'_>) -> Result<()> {
    project
        .write_vms(json!({"a": {}, "b": {}, "c": {}}))?
        .check_applies()?;
    // Each VM takes the name that the next one frees: `c` is deleted, `b` becomes `c`, `a` becomes `b`, and a
    // new VM is named `a`.
    project
        .write_vms(json!({"new": {"name": "a"}, "a": {"name": "b"}, "b": {"name": "c"}}))?
        .check_applies()
}

fn a_forced_replacement_shrinks_a_disk(project: &Project<'_>) -> Result<()> {
    project
        .write_vms(json!({"a": {"disk_size": "900MiB"}, "b": {}}))?
        .check_applies()?;

    // A smaller disk is refused, also when another VM is replaced. It is valid when `a` itself is replaced.
    project
        .write_vms(json!({"a": {"disk_size": "800MiB"}, "b": {}}))?
        .check_rejected_safely("plan", "cannot shrink")?;
    project.check_rejected_safely("apply -auto-approve -replace=hearth_vm.b", "cannot shrink")?;
    project.check_applies_with("-replace=hearth_vm.a")?;

    // A replacement that a change to `b` triggers is valid too.
    let vm_with_trigger =
        json!({"disk_size": "700MiB", "lifecycle": {"replace_triggered_by": ["hearth_vm.b"]}});
    project
        .write_vms(json!({"a": vm_with_trigger, "b": {"description": "changed"}}))?
        .check_applies()
}

fn a_tainted_vm_is_renamed(project: &Project<'_>) -> Result<()> {
    project.write_network(INITIAL_THIRD_OCTET)?;
    project
        .write_vms(json!({"a": vm_with_address("a", 10)}))?
        .check_applies()?;

    // The replacement of a tainted VM may reuse its address, under a new or the same name, and with or
    // without a refresh.
    for (name, options) in [("b", ""), ("b", "-refresh=false"), ("c", "-refresh=false")] {
        project.tofu.command("taint hearth_vm.a").ok()?;
        project
            .write_vms(json!({"a": vm_with_address(name, 10)}))?
            .check_applies_with(options)?;
    }

    // If the replacement would exceed the quota, the tainted VM must not be destroyed.
    project.tofu.command("taint hearth_vm.a").ok()?;
    project.hearth("quota set --memory 64MiB")?;
    project
        .write_vms(json!({"a": {"memory": "128MiB"}}))?
        .check_rejected_safely("apply -auto-approve", "quota")
}

/// A new block label makes Terraform destroy one resource and create another of the same name. That is valid,
/// but two blocks with one name are not.
fn blocks_are_renamed(project: &Project<'_>) -> Result<()> {
    for label in ["old", "new"] {
        let zone_id = format!("${{hearth_dns_zone.{label}.id}}");
        let vm_name = format!("${{hearth_vm.{label}.name}}");
        // `label` is a variable here, also where it is a key.
        let resources = json!({
            "hearth_volume": {"data": {"name": "data", "size": "1MiB"}},
            "hearth_volume_attachment": {"data": {"volume": "${hearth_volume.data.id}", "vm": vm_name}},
            "hearth_dns_zone": {label: {"name": "shop.example"}},
            "hearth_dns_record": {"www": {"zone": zone_id, "name": "www", "type": "A", "values": ["192.0.2.1"]}},
            "hearth_group": {label: {"name": "staff"}},
        });
        project.write("others", &resources)?;
        project
            .write_vms(json!({label: {"name": "web"}}))?
            .check_applies()?;
    }
    project
        .write_vms(json!({"new": {"name": "web"}, "copy": {"name": "web"}}))?
        .check_rejected_safely("plan", "another block")
}

/// A configuration that fails the plan check must not prevent destroying what exists.
fn an_invalid_configuration_is_destroyed(project: &Project<'_>) -> Result<()> {
    project.write_vms(json!({"a": {}}))?.check_applies()?;
    project
        .write_vms(json!({"a": {"node_selector": {"rack": "9"}}, "b": {"image": "tinyy"}}))?
        .check_rejected_safely("plan", "lacks the label")?;
    project.tofu.command("plan -destroy").ok()?;
    project
        .tofu
        .command("destroy -auto-approve")
        .ok()?
        .expect_text(&["1 destroyed"])
        .map(drop)
}

fn name_and_address_conflicts_destroy_nothing(project: &Project<'_>) -> Result<()> {
    project.write_network(INITIAL_THIRD_OCTET)?;
    project
        .write_vms(json!({"a": vm_with_address("a", 10), "b": vm_with_address("b", 11)}))?
        .check_applies()?;
    project
        .write_vms(json!({"a": vm_with_address("a", 11), "b": vm_with_address("b", 11)}))?
        .check_rejected_safely("apply -auto-approve", "already in use")?;
    // The plan frees the name `b`, so the check goes on to the next error, the mistyped image.
    project
        .write_vms(json!({"a": {"name": "b", "image": "tinyy"}}))?
        .check_rejected_safely("apply -auto-approve", "tinyy")?;

    // A block may not take the name of a VM that Terraform does not manage.
    project.hearth("vm create pet --image tiny --memory 64MiB --no-start --wait")?;
    project
        .write_vms(json!({"a": vm_with_address("a", 10), "pet": {}}))?
        .check_rejected_safely("apply -auto-approve", "already exists")
}

fn unmanaged_vm_blocks_network_replacement(project: &Project<'_>) -> Result<()> {
    // `a` and `b` are in the network, and `c` is connected to it by a second NIC.
    let network = "${hearth_network.back.id}";
    project.write_network(INITIAL_THIRD_OCTET)?;
    project.write(
        "nic",
        &json!({"hearth_vm_nic": {"c": {"vm": "${hearth_vm.c.id}", "index": 1, "network": network}}}),
    )?;
    project.write_vms(
        json!({"a": {"network": network}, "b": {"network": network, "depends_on": ["hearth_vm.a"]}, "c": {}}),
    )?
    .check_applies()?;

    // A new subnet replaces the network. The VM `pet`, which Terraform does not manage, must prevent that,
    // even though it joins after the plan was saved. The error names it as `PROJECT/VM`.
    project.write_network(CHANGED_THIRD_OCTET)?;
    project.tofu.command("plan -out=saved").ok()?;
    project.hearth("vm create pet --image tiny --memory 64MiB --network back --no-start --wait")?;
    for command in ["apply saved", "apply -auto-approve"] {
        project.check_rejected_safely(command, "does not destroy: unmanaged/pet")?;
    }
    project.hearth("vm delete pet --wait")?;
    project.check_applies_with("-parallelism=1")
}
