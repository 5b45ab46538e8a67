//! Runs the tutorial "Your first VM" verbatim, from the first `hearth up`. The README's commands are among
//! the tutorial's.
//!
//! Covers: hearth, hearthd, hearth-node, hearth-macros, hearth-allocator, hearth-service, plasmavmc-client,
//! plasmavmc-server

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Platform, Requirement, leaks, root, store};

use super::manual::ManualPage;

#[test]
fn one_command_boots_a_first_vm_and_the_tutorial_works() -> Result<()> {
    let tutorial = ManualPage::open("docs/tutorials/first-vm.md")?;
    check_readme_is_covered(&tutorial)?;
    let dig = Requirement::Program("dig", "bind9-dnsutils");
    Platform::scenario(&[store::NEEDS_ETCDCTL, dig], |platform| {
        check_first_start(&tutorial, platform).context("the first `hearth up`")?;
        create_and_enter_vm(&tutorial, platform)?;
        back_up_and_restore_vm(&tutorial, platform)?;

        tutorial.run("8. Delete the VMs", platform, &[])?;
        leaks::wait_until_name_is_gone("web")?;
        tutorial.run("9. Stop Hearth", platform, &[])?;
        tutorial.finish()
    })
}

/// Checks that the tutorial has each `./hearth` and `dig` command of the README, so that this test runs it.
fn check_readme_is_covered(tutorial: &ManualPage) -> Result<()> {
    let readme = fs::read_to_string(root().join("README.md"))?;
    let commands: Vec<&str> = readme
        .lines()
        .filter(|line| line.starts_with("./hearth ") || line.starts_with("dig "))
        .filter_map(|line| line.trim_start_matches("./").split('#').next())
        .map(str::trim)
        .collect();
    ensure!(!commands.is_empty(), "the README has no commands");
    for command in commands {
        ensure!(tutorial.has_command(command), "the tutorial lacks `{command}`");
    }
    Ok(())
}

/// The first start must boot a guest to its login prompt and print a summary of addresses and paths.
fn check_first_start(tutorial: &ManualPage, platform: &Platform) -> Result<()> {
    let output = tutorial.run("1. Start Hearth", platform, &[])?;
    output.expect_text(&["hearth-tiny: kernel is up", "hello login:"])?;
    let address = platform.address("hello")?.to_string();
    let data = platform.data().display().to_string();
    for expected in [
        address.as_str(),
        "hello.default.hearth.internal",
        "hearth vm console hello",
        "https://127.0.0.1:8440",
        "admin-credentials",
        &data,
    ] {
        ensure!(
            output.stdout.contains(expected),
            "the summary lacks `{expected}`: {output}"
        );
    }
    ensure!(
        output.stdout.find("web console") < output.stdout.find("hello"),
        "the console's address does not precede the first VM: {output}"
    );
    // A later start does not show the first VM's boot again.
    let again = platform.up_command("").ok()?;
    ensure!(
        !again.stderr.contains("kernel is up"),
        "the first VM is shown again: {again}"
    );
    Ok(())
}

fn create_and_enter_vm(tutorial: &ManualPage, platform: &Platform) -> Result<()> {
    let created = tutorial.run("2. Create a VM", platform, &[])?;
    created.expect_text(&["tiny", "web.default.hearth.internal", "connected"])?;

    let address = platform.address("web")?.to_string();
    let lookup = tutorial.run("3. Find it by name", platform, &[])?;
    ensure!(lookup.stdout.trim() == address, "expected {address}: {lookup}");

    Console::open(tutorial.command("4. Log in", platform, &[])?)?.log_in("web")?;
    let changed = tutorial.run("5. Change it while it runs", platform, &[])?;
    changed.expect_text(&["512 MiB -> 1 GiB", "hello"]).map(drop)
}

fn back_up_and_restore_vm(tutorial: &ManualPage, platform: &Platform) -> Result<()> {
    let directory = platform.sandbox().path().join("backups").display().to_string();
    tutorial.run("6. Back it up", platform, &[("BACKUP_DIR", &directory)])?;

    let backups = platform.json("backup list")?;
    let id = backups[0]["id"].as_str().context("there is no backup")?;
    let restored = tutorial.run("7. Restore a copy", platform, &[("BACKUP_ID", id)])?;
    restored.expect_text(&["VM `copy` is stopped"]).map(drop)
}
