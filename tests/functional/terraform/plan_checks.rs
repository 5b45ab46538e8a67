//! Tests changes whose validity depends on the rest of the plan. Valid plans must apply, and invalid ones
//! must destroy nothing.
//!
//! Covers: sdk/, terraform/, plasmavmc-store::dry_run, hearth-api::dry_run, chainfire-client::overlay

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;
use serde_json::{Value, json};

use super::tofu::{self, Tofu, refusal};

type Case = (&'static str, fn(&Project<'_>) -> Result<()>);

/// Only the first three cases run without `--full`.
const CASES: &[Case] = &[
    ("destroy", an_invalid_configuration_is_destroyed),
    ("unmanaged", unmanaged_vms_keep_the_managed_ones),
    ("quota", a_deletion_frees_quota),
    ("address", addresses_change_hands),
    ("name", a_rename_frees_a_name),
    ("replace", a_forced_replacement_shrinks_a_disk),
    ("taint", a_tainted_vm_is_renamed),
    ("block", blocks_are_renamed),
    ("taken", what_stays_taken_destroys_nothing),
];

#[test]
fn valid_plans_apply_and_others_destroy_nothing() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::light_scenario(&[], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let mut failures = Vec::new();
        for (number, &(name, case)) in CASES.iter().enumerate().take(test_env::size(3, CASES.len())) {
            platform.hearth("project create").arg(name).ok()?;
            let main = json!({
                "terraform": {"required_providers": {"hearth": {"source": "hearth.internal/hearth/hearth"}}},
                "provider": {"hearth": {"project": name}},
                "locals": {"net": format!("10.{}", 60 + number)},
            });
            let tofu = Tofu::prepare(platform, &mirror, name, &[("main.tf.json", &main.to_string())])?;
            let project = Project { platform, tofu, name };
            if let Err(error) = case(&project) {
                failures.push(format!("case {name}: {error:#}"));
            }
            // Delete the case's VMs, because the node has capacity for only a few.
            for vm in project.listed("name")? {
                project.hearth(&format!("vm delete {vm} --wait"))?;
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    })
}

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

    fn network(&self, subnet: u8) -> Result<()> {
        let subnet = format!("${{local.net}}.{subnet}.0/24");
        self.write(
            "network",
            &json!({"hearth_network": {"back": {"name": "back", "subnet": subnet}}}),
        )
    }

    /// Writes a configuration of stopped VMs. A VM's name defaults to the label of its block.
    fn vms(&self, mut blocks: Value) -> Result<&Self> {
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

    /// Applies the configuration and checks that the next plan is empty.
    fn applies(&self, options: &str) -> Result<()> {
        self.tofu.command("apply -auto-approve").words(options).ok()?;
        self.tofu.command("plan -detailed-exitcode").ok().map(drop)
    }

    /// Returns `field` of each VM in the project.
    fn listed(&self, field: &str) -> Result<Vec<String>> {
        let vms = self.platform.json(&format!("vm list --project {}", self.name))?;
        let text = |vm: &Value| Ok(vm[field].as_str().context("no such field")?.to_owned());
        vms.as_array().context("no list")?.iter().map(text).collect()
    }

    /// Checks that `command` fails its plan check with `reason` and leaves all VMs in place.
    fn destroys_nothing(&self, command: &str, reason: &str) -> Result<()> {
        let before = self.listed("id")?;
        let output = refusal(self.tofu.command(command))?;
        ensure!(self.listed("id")? == before, "VMs were destroyed: {output}");
        output.says(&["would fail", reason]).map(drop)
    }
}

/// Returns a VM block with a fixed address in the network `back`.
fn at(name: &str, host: u8) -> Value {
    json!({"name": name, "network": "${hearth_network.back.name}", "address": format!("${{local.net}}.0.{host}")})
}

fn a_deletion_frees_quota(p: &Project<'_>) -> Result<()> {
    p.hearth("quota set --memory 192MiB")?;
    p.vms(json!({"a": {}, "b": {}, "c": {}}))?.applies("")?;
    // The quota allows either `d` or `e`, but not both.
    p.vms(json!({"a": {}, "b": {}, "d": {}, "e": {}}))?
        .destroys_nothing("apply -auto-approve", "quota")?;
    p.vms(json!({"a": {"memory": "128MiB"}, "d": {}}))?.applies("")
}

fn addresses_change_hands(p: &Project<'_>) -> Result<()> {
    p.network(0)?;
    p.vms(json!({"a": at("a", 10), "b": at("b", 11), "c": at("c", 12)}))?
        .applies("")?;
    p.vms(json!({"a": at("a", 11), "b": at("b", 10), "d": at("d", 12)}))?
        .applies("")
}

fn a_rename_frees_a_name(p: &Project<'_>) -> Result<()> {
    p.vms(json!({"a": {}, "b": {}, "c": {}}))?.applies("")?;
    p.vms(json!({"new": {"name": "a"}, "a": {"name": "b"}, "b": {"name": "c"}}))?
        .applies("")
}

fn a_forced_replacement_shrinks_a_disk(p: &Project<'_>) -> Result<()> {
    p.vms(json!({"a": {"disk_size": "900MiB"}, "b": {}}))?
        .applies("")?;
    p.vms(json!({"a": {"disk_size": "800MiB"}, "b": {}}))?
        .destroys_nothing("plan", "cannot shrink")?;
    p.destroys_nothing("apply -auto-approve -replace=hearth_vm.b", "cannot shrink")?;
    p.applies("-replace=hearth_vm.a")?;
    let triggered = json!({"disk_size": "700MiB", "lifecycle": {"replace_triggered_by": ["hearth_vm.b"]}});
    p.vms(json!({"a": triggered, "b": {"description": "changed"}}))?
        .applies("")
}

fn a_tainted_vm_is_renamed(p: &Project<'_>) -> Result<()> {
    p.network(0)?;
    p.vms(json!({"a": at("a", 10)}))?.applies("")?;
    for (name, options) in [("b", ""), ("b", "-refresh=false"), ("c", "-refresh=false")] {
        p.tofu.command("taint hearth_vm.a").ok()?;
        p.vms(json!({"a": at(name, 10)}))?.applies(options)?;
    }
    p.tofu.command("taint hearth_vm.a").ok()?;
    p.hearth("quota set --memory 64MiB")?;
    p.vms(json!({"a": {"memory": "128MiB"}}))?
        .destroys_nothing("apply -auto-approve", "quota")
}

fn blocks_are_renamed(p: &Project<'_>) -> Result<()> {
    for label in ["old", "new"] {
        let record = json!({"zone": format!("${{hearth_dns_zone.{label}.id}}"), "name": "www", "type": "A", "values": ["192.0.2.1"]});
        p.write("others", &json!({
            "hearth_volume": {"data": {"name": "data", "size": "1MiB"}},
            "hearth_volume_attachment": {"data": {"volume": "${hearth_volume.data.id}", "vm": format!("${{hearth_vm.{label}.name}}")}},
            "hearth_dns_zone": {label: {"name": "shop.example"}},
            "hearth_dns_record": {"www": record},
            "hearth_group": {label: {"name": "staff"}},
        }))?;
        p.vms(json!({label: {"name": "web"}}))?.applies("")?;
    }
    p.vms(json!({"new": {"name": "web"}, "copy": {"name": "web"}}))?
        .destroys_nothing("plan", "another block")
}

fn an_invalid_configuration_is_destroyed(p: &Project<'_>) -> Result<()> {
    p.vms(json!({"a": {}}))?.applies("")?;
    p.vms(json!({"a": {"node_selector": {"rack": "9"}}, "b": {"image": "tinyy"}}))?
        .destroys_nothing("plan", "lacks the label")?;
    p.tofu.command("plan -destroy").ok()?;
    p.tofu
        .command("destroy -auto-approve")
        .ok()?
        .says(&["1 destroyed"])
        .map(drop)
}

fn what_stays_taken_destroys_nothing(p: &Project<'_>) -> Result<()> {
    p.network(0)?;
    p.vms(json!({"a": at("a", 10), "b": at("b", 11)}))?.applies("")?;
    p.vms(json!({"a": at("a", 11), "b": at("b", 11)}))?
        .destroys_nothing("apply -auto-approve", "already in use")?;
    // The plan frees the name `b`, so the check goes on to the next error, the mistyped image.
    p.vms(json!({"a": {"name": "b", "image": "tinyy"}}))?
        .destroys_nothing("apply -auto-approve", "tinyy")?;
    p.hearth("vm create pet --image tiny --memory 64MiB --no-start --wait")?;
    p.vms(json!({"a": at("a", 10), "pet": {}}))?
        .destroys_nothing("apply -auto-approve", "already exists")
}

fn unmanaged_vms_keep_the_managed_ones(p: &Project<'_>) -> Result<()> {
    let network = "${hearth_network.back.id}";
    p.network(0)?;
    p.write(
        "nic",
        &json!({"hearth_vm_nic": {"c": {"vm": "${hearth_vm.c.id}", "index": 1, "network": network}}}),
    )?;
    p.vms(
        json!({"a": {"network": network}, "b": {"network": network, "depends_on": ["hearth_vm.a"]}, "c": {}}),
    )?
    .applies("")?;
    p.network(1)?;
    p.tofu.command("plan -out=saved").ok()?;
    p.hearth("vm create pet --image tiny --memory 64MiB --network back --no-start --wait")?;
    for command in ["apply saved", "apply -auto-approve"] {
        p.destroys_nothing(command, "does not destroy: unmanaged/pet")?;
    }
    p.hearth("vm delete pet --wait")?;
    p.applies("-parallelism=1")
}
