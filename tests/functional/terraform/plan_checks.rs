//! Tests changes whose validity depends on the rest of the plan, which a provider does not see. Valid plans
//! must apply, and no refused change may cost a VM.
//!
//! Covers: sdk/, terraform/, plasmavmc-store::dry_run, hearth-api::dry_run, chainfire-client::overlay

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;
use serde_json::{Value, json};

use super::check_actions;
use super::tofu::{self, Tofu, expect_failure};

/// The name of a case's project, and its test.
type Case = (&'static str, fn(&Project<'_>) -> Result<()>);

/// Only the first four cases run without `--full`.
const CASES: &[Case] = &[
    ("saved", a_saved_replacement_keeps_the_vm_if_it_would_fail),
    ("order", a_new_subnet_replaces_no_vm),
    ("quota", a_deletion_frees_quota),
    ("prefix", a_name_prefix_allows_creating_first),
    ("address", addresses_are_swapped_and_reused),
    ("name", a_rename_frees_a_name),
    ("shrink", only_a_tainted_vm_gets_a_smaller_disk),
    ("taint", a_tainted_vm_is_renamed),
    ("block", blocks_are_renamed),
    ("taken", name_and_address_conflicts_destroy_nothing),
    ("destroy", an_invalid_configuration_is_destroyed_on_request),
];

#[test]
fn valid_plans_apply_and_others_destroy_nothing() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::light_scenario(&[], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let mut failures = Vec::new();
        let case_count = test_env::size(4, CASES.len());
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

    /// Configures the network `back`. `rest` is its subnet without the case's first two octets.
    fn write_network(&self, rest: &str) -> Result<()> {
        let subnet = format!("${{local.net}}.{rest}");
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

    /// Checks that `command` fails with `reason` and leaves all VMs in place.
    fn check_rejected_safely(&self, command: &str, reason: &str) -> Result<()> {
        let before = self.vm_fields("id")?;
        let output = expect_failure(self.tofu.command(command))?;
        ensure!(self.vm_fields("id")? == before, "VMs were destroyed: {output}");
        output.expect_text(&[reason]).map(drop)
    }
}

/// Returns a VM block with a fixed address in the network `back`. `host` is the address's last octet.
fn vm_with_address(name: &str, host: u8) -> Value {
    json!({"name": name, "network": "${hearth_network.back.name}", "address": format!("${{local.net}}.0.{host}")})
}

fn a_saved_replacement_keeps_the_vm_if_it_would_fail(project: &Project<'_>) -> Result<()> {
    project.write_vms(json!({"a": {}}))?.check_applies()?;
    project.write_vms(json!({"a": {"memory": "256MiB"}}))?;
    project
        .tofu
        .command("plan -replace=hearth_vm.a -out=saved")
        .ok()?;

    // The quota shrinks between the plan and the apply, which has nothing but the plan's file.
    project.hearth("quota set --memory 128MiB")?;
    project.tofu.start_afresh()?;
    project.check_rejected_safely("apply saved", "its replacement would fail")?;
    project.check_rejected_safely("plan -replace=hearth_vm.a", "quota")
}

/// The VMs name their network by a literal, so Terraform plans them before or after it.
fn a_new_subnet_replaces_no_vm(project: &Project<'_>) -> Result<()> {
    project.write_network("0.0/24")?;
    project.check_applies()?;
    project
        .write_vms(json!({"a": {"network": "back"}, "b": {"network": "back"}}))?
        .check_applies()?;
    project.write_network("0.0/23")?;
    check_actions(&project.tofu.converge()?, &[("update", "network.back")])?;

    project.write_network("2.0/24")?;
    for _ in 0..test_env::size(1, 10) {
        let plan = project.tofu.command("plan -parallelism=1").ok()?;
        plan.expect_text(&[
            "0 to add, 1 to change, 0 to destroy",
            "hearth_network back may fail",
        ])?;
    }
    Ok(())
}

fn a_name_prefix_allows_creating_first(project: &Project<'_>) -> Result<()> {
    let lifecycle = json!({"create_before_destroy": true});
    let vm = json!({"name": null, "name_prefix": "web-", "lifecycle": lifecycle});
    project.write_vms(json!({"a": vm}))?.check_applies()?;
    let old_names = project.vm_fields("name")?;
    project.check_applies_with("-replace=hearth_vm.a")?;
    let names = project.vm_fields("name")?;
    ensure!(
        names.len() == 1 && names != old_names && names[0].starts_with("web-"),
        "{names:?}"
    );
    if !test_env::is_full() {
        return Ok(());
    }

    // With a fixed name, the error says what to do.
    project
        .write_vms(json!({"a": {"lifecycle": lifecycle}}))?
        .check_applies()?;
    project.check_rejected_safely("apply -auto-approve -replace=hearth_vm.a", "`name_prefix`")
}

fn a_deletion_frees_quota(project: &Project<'_>) -> Result<()> {
    // Room for three VMs of 64 MiB.
    project.hearth("quota set --memory 192MiB")?;
    project
        .write_vms(json!({"a": {}, "b": {}, "c": {}}))?
        .check_applies()?;
    // Deleting `b` and `c` makes room both for `d` and for a larger `a`.
    project
        .write_vms(json!({"a": {"memory": "128MiB"}, "d": {}}))?
        .check_applies()
}

fn addresses_are_swapped_and_reused(project: &Project<'_>) -> Result<()> {
    project.write_network("0.0/24")?;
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

fn only_a_tainted_vm_gets_a_smaller_disk(project: &Project<'_>) -> Result<()> {
    project
        .write_vms(json!({"a": {"disk_size": "900MiB"}, "b": {}}))?
        .check_applies()?;

    // Neither a comment nor the command line changes that.
    project.tofu.write("comment.tf", "# replace_triggered_by\n")?;
    project
        .write_vms(json!({"a": {"disk_size": "800MiB"}, "b": {}}))?
        .check_rejected_safely("plan", "cannot shrink")?;
    project.check_rejected_safely("apply -auto-approve -replace=hearth_vm.b", "cannot shrink")?;
    project.tofu.command("taint hearth_vm.a").ok()?;
    project.check_applies()
}

fn a_tainted_vm_is_renamed(project: &Project<'_>) -> Result<()> {
    project.write_network("0.0/24")?;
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
        let vm_id = format!("${{hearth_vm.{label}.id}}");
        // `label` is a variable here, also where it is a key.
        let resources = json!({
            "hearth_volume": {"data": {"name": "data", "size": "1MiB"}},
            "hearth_volume_attachment": {"data": {"volume": "${hearth_volume.data.id}", "vm": vm_id}},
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
        .check_rejected_safely("apply -auto-approve", "already exists")
}

/// `destroy` first plans the configuration, so an error in it needs the override that its message names.
fn an_invalid_configuration_is_destroyed_on_request(project: &Project<'_>) -> Result<()> {
    project
        .write_vms(json!({"a": {"disk_size": "2GiB"}}))?
        .check_applies()?;
    project
        .write_vms(json!({"a": {"disk_size": "1GiB"}, "b": {"image": "tinyy"}}))?
        .check_rejected_safely("plan", "cannot shrink")?;
    project.check_rejected_safely("plan -destroy", "HEARTH_PLAN_CHECKS=warn")?;
    project
        .tofu
        .command("destroy -auto-approve")
        .env("HEARTH_PLAN_CHECKS", "warn")
        .ok()?
        .expect_text(&["1 destroyed"])
        .map(drop)
}

fn name_and_address_conflicts_destroy_nothing(project: &Project<'_>) -> Result<()> {
    project.write_network("0.0/24")?;
    project
        .write_vms(json!({"a": vm_with_address("a", 10), "b": vm_with_address("b", 11)}))?
        .check_applies()?;
    project
        .write_vms(json!({"a": vm_with_address("a", 11), "b": vm_with_address("b", 11)}))?
        .check_rejected_safely("apply -auto-approve", "already in use")?;
    let mut mistyped = vm_with_address("a", 10);
    mistyped["image"] = json!("tinyy");
    project
        .write_vms(json!({"a": mistyped, "b": vm_with_address("b", 11)}))?
        .check_rejected_safely("apply -auto-approve", "tinyy")?;

    // A block may not take the name of a VM that Terraform does not manage.
    project.hearth("vm create pet --image tiny --memory 64MiB --no-start --wait")?;
    project
        .write_vms(json!({"a": vm_with_address("a", 10), "b": vm_with_address("b", 11), "pet": {}}))?
        .check_rejected_safely("apply -auto-approve", "already exists")
}
