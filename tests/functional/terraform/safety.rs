//! Tests that configuration mistakes fail in the plan, and that neither mistakes nor wrong credentials lose
//! data or Terraform state.
//!
//! The configuration, safety/main.tf, has the VM `shop` in the network `back`, with the volume `data`
//! attached. A second VM, `pet`, was created from the image `golden`. The zone `shop.example` has a CNAME
//! record `www`. The checks run in order on these resources.
//!
//! While planning, the provider runs the plan as a dry run on the cluster. If that plan check finds an error,
//! it reports that a resource "would fail".
//!
//! Covers: sdk/, terraform/, plasmavmc-store::dry_run, plasmavmc-vms::protection

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, wait};
use serde_json::{Value, json};

use super::tofu::{self, Tofu, expect_failure};
use super::{check_actions, check_cli_values_in, import_blocks, read_configuration};

#[test]
fn no_mistake_loses_data_or_state() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    let sdk_example = mirror.with_file_name("sdk-example");
    tofu::go("build -C ../sdk/go -buildvcs=false -o")
        .arg(&sdk_example)
        .arg("./examples/vm")
        .ok()?;
    Platform::light_scenario(&[], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let tofu = Tofu::prepare(
            platform,
            &mirror,
            "safety",
            &[("main.tf", &read_configuration("safety/main.tf")?)],
        )?;
        create_golden_image_files(&tofu)?;
        tofu.converge()?;
        // The relative CNAME target `shop` is completed with the zone's name.
        check_cli_values_in(
            platform,
            "default",
            &[(
                "dns record list shop.example www",
                "/0/data",
                json!("shop.shop.example."),
            )],
        )?;

        // At first, the VM `shop` has deletion protection.
        expect_failure(tofu.command("destroy -auto-approve"))?
            .expect_text(&["hearth_vm shop has deletion protection"])?;
        check_vm_outlives_its_network(platform, &tofu).context("networks")?;
        check_rebuild(platform, &tofu).context("a new image")?;
        change_references_and_replace_image(platform, &tofu).context("references")?;
        check_snapshot_blocks_vm_replacement(platform, &tofu).context("references")?;
        check_mistakes_change_nothing(&tofu).context("mistakes")?;

        platform.hearth("project create other").ok()?;
        let key = &platform.create_key("iam key create other --role admin --on project/other")?;
        check_foreign_key_keeps_state(&tofu, key)?;

        check_imports_replace_nothing(platform, &tofu).context("imports")?;
        check_sdk_example(platform, &sdk_example, key).context("the SDK")
    })
}

/// Creates the sources of the image `golden`. The variable `build` selects the file `BUILD.qcow2`. There is
/// deliberately no build 3.
fn create_golden_image_files(tofu: &Tofu<'_>) -> Result<()> {
    for (file, size) in [("1.qcow2", "8M"), ("2.qcow2", "9M")] {
        Cmd::new("qemu-img")
            .words("create -f qcow2")
            .arg(file)
            .arg(size)
            .dir(&tofu.directory)
            .ok()?;
    }
    Ok(())
}

/// A key that cannot see the resources must not make the provider drop them from the state.
fn check_foreign_key_keeps_state(tofu: &Tofu<'_>, key: &str) -> Result<()> {
    for command in [
        "apply -auto-approve",
        "destroy -auto-approve -refresh=false -target=hearth_dns_record.www",
    ] {
        expect_failure(tofu.command(command).env("HEARTH_API_KEY", key))?
            .expect_text(&["so it stays in the state"])?;
    }
    tofu.command("plan -detailed-exitcode")
        .ok()
        .context("the cluster or the state has changed")?;
    Ok(())
}

fn check_vm_outlives_its_network(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    converge_front(
        tofu,
        json!({"name": "front", "subnet": "10.61.0.0/24"}),
        json!({}),
    )?;

    // A new name replaces the network, and the VM moves to the new one.
    let renamed = json!({"name": "outer", "subnet": "10.62.0.0/24"});
    let actions = converge_front(tofu, renamed, json!({}))?;
    check_actions(&actions, &[("replace", "network.front"), ("update", "vm.front")])?;
    wait::until_ok("the old network is deleted", 30, || {
        platform.hearth("network show front").expect_failure().map(drop)
    })?;

    // An earlier release's guide recommends this trigger for a new subnet, so it must keep working.
    let moved = json!({"name": "outer", "subnet": "10.63.0.0/24"});
    let trigger = json!({"lifecycle": {"replace_triggered_by": ["hearth_network.front"]}});
    let actions = converge_front(tofu, moved, trigger)?;
    check_actions(&actions, &[("update", "network.front"), ("replace", "vm.front")])
}

/// A new image is an update, which keeps the VM's identity and data disks. A larger data disk is the same volume.
fn check_rebuild(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    let network = json!({"name": "outer", "subnet": "10.63.0.0/24"});
    converge_front(tofu, network.clone(), json!({"data_disks": ["4MiB"]}))?;
    let before = platform.vm("front")?;
    let disk_before = platform.json("volume show front-disk2")?;

    let actions = converge_front(tofu, network, json!({"image": "golden", "data_disks": ["8MiB"]}))?;
    check_actions(&actions, &[("update", "vm.front")])?;
    let checks = [
        ("vm show front", "/image", json!("golden")),
        ("vm show front", "/id", before["id"].clone()),
        ("vm show front", "/address", before["address"].clone()),
        ("volume show front-disk2", "/id", disk_before["id"].clone()),
        ("volume show front-disk2", "/size_bytes", json!(8 << 20)),
    ];
    check_cli_values_in(platform, "default", &checks)?;
    tofu.write("front.tf.json", "{}")?;
    tofu.command("apply -auto-approve").ok().map(drop)
}

/// Applies a network and a VM `front` that refers to it by name, and returns the plan's actions. `vm` has the
/// VM's further attributes.
fn converge_front(tofu: &Tofu<'_>, network: Value, mut vm: Value) -> Result<BTreeMap<String, String>> {
    vm["name"] = json!("front");
    vm["running"] = json!(false);
    vm["network"] = json!("${hearth_network.front.name}");
    if vm["image"].is_null() {
        vm["image"] = json!("tiny");
    }
    let resources = json!({"hearth_network": {"front": network}, "hearth_vm": {"front": vm}});
    tofu.write("front.tf.json", &json!({"resource": resources}).to_string())?;
    tofu.converge()
}

/// Changes several things that the VMs refer to in one apply, which must replace no VM.
fn change_references_and_replace_image(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    let variables = json!({
        // Move the deletion protection from the VM to the volume.
        "protect": "volume",
        // Refer to resources by ID instead of by name.
        "reference": "id",
        // Drop the security group `debug`.
        "groups": "web",
        // Replace `golden` with a new build.
        "build": "2",
    });
    tofu.write("terraform.tfvars.json", &variables.to_string())?;
    let actions = [
        ("update", "vm.shop volume.data"),
        ("delete", r#"security_group.all["debug"]"#),
        ("replace", "image.golden"),
    ];
    check_actions(&tofu.converge()?, &actions)?;
    platform.hearth("security-group show debug").expect_failure()?;

    // `pet` still starts, although the image that it was created from has been replaced.
    platform.hearth("vm start pet --wait").ok()?;
    platform.hearth("vm stop pet --force --wait").ok()?;
    Ok(())
}

/// A snapshot of `shop` prevents detaching its volume, so plans that need a detach must fail.
fn check_snapshot_blocks_vm_replacement(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    platform.hearth("vm snapshot create shop before --wait").ok()?;
    for plan in [
        "plan -replace=hearth_vm.shop",
        "plan -destroy -target=hearth_volume_attachment.data",
    ] {
        expect_failure(tofu.command(plan))?.expect_text(&["would fail", "is part of snapshots"])?;
    }

    // Without the snapshot, the VM can be replaced.
    platform.hearth("vm snapshot delete shop before --wait").ok()?;
    tofu.command("taint hearth_vm.shop").ok()?;
    check_actions(
        &tofu.converge()?,
        &[("replace", "vm.shop volume_attachment.data")],
    )
}

fn check_mistakes_change_nothing(tofu: &Tofu<'_>) -> Result<()> {
    for (options, reason) in [
        // The image does not exist.
        ("-var image=tinyy", "Cannot update hearth_vm"),
        // The disk would shrink from 2 GiB.
        ("-var disk=1GiB", "hearth_vm shop would fail"),
        // The subnet is too small.
        ("-var subnet=10.60.0.0/31", "hearth_network back would fail"),
        // The VM would be rebuilt with an oversized disk.
        ("-var image=golden -var disk=60TiB", "hearth_vm shop would fail"),
        // The image's source file does not exist.
        ("-var build=3", "hearth_image golden would fail"),
        (
            "-replace=hearth_volume.data",
            "hearth_volume data has deletion protection",
        ),
    ] {
        expect_failure(tofu.command("apply -auto-approve").words(options))?.expect_text(&[reason])?;
    }
    tofu.command("plan -detailed-exitcode")
        .ok()
        .context("a mistake has changed something")?;

    // On request, a failed plan check is only a warning.
    let warn_only_plan = tofu
        .command("plan -var disk=1GiB")
        .env("HEARTH_PLAN_CHECKS", "warn");
    warn_only_plan.ok()?.expect_text(&["hearth_vm shop may fail"])?;
    Ok(())
}

fn create_backup_target(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    tofu.write("passphrase", "correct horse battery staple")?;
    let repository = platform.sandbox().path().join("backups");
    std::fs::create_dir(&repository)?;
    platform
        .hearth("backup target create nas --passphrase-file")
        .arg(tofu.directory.join("passphrase"))
        .arg("--directory")
        .arg(repository)
        .ok()?;
    Ok(())
}

fn check_imports_replace_nothing(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    create_backup_target(platform, tofu)?;

    // Outside Terraform, create one VM that was renamed and one that was restored from a backup.
    for command in [
        "vm create old --image golden --volume-class shared --wait",
        "vm stop old --force --wait",
        "vm update old --name renamed --wait",
        "backup create shop --wait",
    ] {
        platform.hearth(command).ok()?;
    }
    let backups = platform.json("backup list")?;
    platform
        .hearth("vm restore --name restored --wait")
        .arg(backups[0]["id"].as_str().context("no backup")?)
        .ok()?;

    check_restored_volume_is_protected(platform)?;

    // Importing the two VMs must not plan to replace either. An update in place is harmless.
    let vms = json!({"resource": {"hearth_vm": {
        "renamed": {"name": "renamed", "image": "golden", "running": false, "volume_class": "shared"},
        "restored": {"name": "restored", "image": "tiny", "running": false, "network": "back"},
    }}});
    tofu.write("imported.tf.json", &vms.to_string())?;
    tofu.write(
        "imports.tf",
        &import_blocks(&[
            ("hearth_vm.renamed", "renamed"),
            ("hearth_vm.restored", "restored"),
        ])?,
    )?;
    check_actions(
        &tofu.converge()?,
        &[("import", "vm.renamed"), ("update", "vm.restored")],
    )
}

/// Checks that the VM `restored` has a copy of the volume `data` that has kept its deletion protection.
fn check_restored_volume_is_protected(platform: &Platform) -> Result<()> {
    let volume = platform.vm("restored")?["volumes"][0].take();
    let volume = volume.as_str().context("no volume")?;
    platform.hearth("volume detach --wait").arg(volume).ok()?;
    platform
        .hearth("volume delete")
        .arg(volume)
        .expect_failure()?
        .expect_text(&["has deletion protection"])?;
    Ok(())
}

/// Runs the Go SDK's example program, which creates a VM with a volume, in the project `other`.
fn check_sdk_example(platform: &Platform, example: &Path, key: &str) -> Result<()> {
    let example_command = |words| {
        Cmd::new(example)
            .words("-project other")
            .words(words)
            .env("HEARTH_URL", "https://127.0.0.1:8440")
            .env("HEARTH_API_KEY", key)
            .env("HEARTH_CA_FILE", platform.data().join("pki/ca.crt"))
    };
    // With a mistyped image, the program does not even create the volume.
    example_command("-image tinyy")
        .expect_failure()?
        .expect_text(&["nothing was created", "tinyy"])?;
    ensure!(platform.json("volume list --project other")? == json!([]));

    // With its default options, it prints the VM's name, state and volumes.
    example_command("")
        .ok()?
        .expect_text(&["example running [example-data]"])
        .map(drop)
}
