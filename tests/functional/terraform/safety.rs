//! Tests that configuration mistakes fail in the plan, and that neither mistakes nor wrong credentials lose
//! data or Terraform state.
//!
//! The configuration, safety/main.tf, has the VM `shop` in the network `back`, with the volume `data`
//! attached. A second VM, `pet`, was created from the image `golden`. The checks run in order on these
//! resources.
//!
//! Covers: sdk/, terraform/, plasmavmc-store::dry_run, plasmavmc-vms::protection

use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform};
use serde_json::json;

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
        // The variable `build` selects one of these files as the source of `golden`. There is no build 3.
        for image in ["1.qcow2 8M", "2.qcow2 9M"] {
            Cmd::new("qemu-img")
                .words("create -f qcow2")
                .words(image)
                .dir(&tofu.directory)
                .ok()?;
        }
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
        check_vm_is_replaced_with_its_network(&tofu).context("a reference by name")?;
        check_references_converge(platform, &tofu).context("references")?;
        check_mistakes_change_nothing(&tofu).context("mistakes")?;

        platform.hearth("project create other").ok()?;
        let key = &platform.create_key("iam key create other --role admin --on project/other")?;
        check_foreign_key_keeps_state(&tofu, key)?;

        check_imports_replace_nothing(platform, &tofu).context("imports")?;
        check_sdk_example(platform, &sdk_example, key).context("the SDK")
    })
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

/// A VM that refers to its network by name must be replaced with the network, although the name stays the
/// same.
fn check_vm_is_replaced_with_its_network(tofu: &Tofu<'_>) -> Result<()> {
    // Replacing `back` would replace the protected VM `shop`.
    expect_failure(tofu.command("plan -replace=hearth_network.back"))?
        .expect_text(&["hearth_vm shop has deletion protection"])?;

    // A new subnet replaces the network `front`. `triggers` is the VM's `replace_triggered_by`, if not empty.
    let apply_front = |subnet: &str, triggers: &[&str]| {
        let mut vm = json!({
            "name": "front", "image": "tiny", "running": false, "network": "${hearth_network.front.name}",
        });
        if !triggers.is_empty() {
            vm["lifecycle"] = json!({"replace_triggered_by": triggers});
        }
        let resources = json!({
            "hearth_network": {"front": {"name": "front", "subnet": subnet}},
            "hearth_vm": {"front": vm},
        });
        tofu.write("front.tf.json", &json!({"resource": resources}).to_string())?;
        tofu.converge()
    };
    apply_front("10.61.0.0/24", &[])?;
    let replaced = [("replace", "network.front vm.front")];
    check_actions(&apply_front("10.62.0.0/24", &[])?, &replaced)?;
    // An earlier release's guide recommends this explicit trigger, so it must keep working.
    check_actions(
        &apply_front("10.63.0.0/24", &["hearth_network.front"])?,
        &replaced,
    )?;
    // Remove the trigger again. While the configuration has any trigger, a shrinking disk is only a warning,
    // and `check_mistakes_change_nothing` expects an error.
    check_actions(&apply_front("10.63.0.0/24", &[])?, &[])
}

fn check_references_converge(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    // In one apply: move the deletion protection from the VM to the volume, refer to resources by ID instead
    // of by name, drop the security group `debug`, and replace `golden` with a new build.
    let variables = json!({"protect": "volume", "reference": "id", "groups": "web", "build": "2"});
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

    // A snapshot prevents detaching the volume, so plans that need a detach must fail.
    platform.hearth("vm snapshot create shop before --wait").ok()?;
    for plan in [
        "plan -replace=hearth_vm.shop",
        "plan -destroy -target=hearth_volume_attachment.data",
    ] {
        expect_failure(tofu.command(plan))?.expect_text(&["would fail", "is part of snapshots"])?;
    }
    platform.hearth("vm snapshot delete shop before --wait").ok()?;
    tofu.command("taint hearth_vm.shop").ok()?;
    check_actions(
        &tofu.converge()?,
        &[("replace", "vm.shop volume_attachment.data")],
    )
}

fn check_mistakes_change_nothing(tofu: &Tofu<'_>) -> Result<()> {
    // The mistakes are: a missing image, a smaller disk, a subnet that is too small, a replacement with an
    // oversized disk, a missing image file, and the replacement of a protected volume.
    for (words, reason) in [
        ("-var image=tinyy", "hearth_vm shop would fail"),
        ("-var disk=1GiB", "hearth_vm shop would fail"),
        ("-var subnet=10.60.0.0/31", "hearth_network back would fail"),
        (
            "-var build=1 -var image=golden -var disk=60TiB",
            "hearth_vm shop would fail",
        ),
        ("-var build=3", "hearth_image golden would fail"),
        (
            "-replace=hearth_volume.data",
            "hearth_volume data has deletion protection",
        ),
    ] {
        expect_failure(tofu.command("apply -auto-approve").words(words))?.expect_text(&[reason])?;
    }

    // On request, a failed plan check is only a warning.
    let warn_only_plan = tofu
        .command("plan -var image=tinyy")
        .env("HEARTH_PLAN_CHECKS", "warn");
    warn_only_plan.ok()?.expect_text(&["hearth_vm shop may fail"])?;
    Ok(())
}

fn check_imports_replace_nothing(platform: &Platform, tofu: &Tofu<'_>) -> Result<()> {
    // Create a backup target.
    tofu.write("passphrase", "correct horse battery staple")?;
    let repository = platform.sandbox().path().join("backups");
    std::fs::create_dir(&repository)?;
    let target = platform
        .hearth("backup target create nas --passphrase-file")
        .arg(tofu.directory.join("passphrase"));
    target.arg("--directory").arg(repository).ok()?;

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

    // Importing the two VMs must not plan to replace either.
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
    example_command("-image tinyy")
        .expect_failure()?
        .expect_text(&["nothing was created", "tinyy"])?;
    ensure!(platform.json("volume list --project other")? == json!([]));
    example_command("")
        .ok()?
        .expect_text(&["example running [example-data]"])
        .map(drop)
}
