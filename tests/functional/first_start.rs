//! Runs the first `hearth up`, and then the README's "First VM in five commands" verbatim.
//!
//! Covers: hearth, hearthd, hearth-node, hearth-macros, hearth-allocator, hearth-service, plasmavmc-client,
//! plasmavmc-server

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, Requirement, leaks, root, store};

#[test]
fn one_command_boots_a_first_vm_and_the_readme_commands_work() -> Result<()> {
    let dig = Requirement::Program("dig", "bind9-dnsutils");
    Platform::scenario(&[store::NEEDS_ETCDCTL, dig], |platform| {
        check_first_start(platform).context("the first `hearth up`")?;
        check_readme(platform).context("the five commands of the README")
    })
}

/// The first start must boot a guest to its login prompt and print a summary of addresses and paths.
fn check_first_start(platform: &Platform) -> Result<()> {
    let output = platform.up_command("--nodes 1").ok()?;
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

/// The README's commands list the images, and then create, resolve, log in to and delete the VM `web`.
fn check_readme(platform: &Platform) -> Result<()> {
    let text = fs::read_to_string(root().join("README.md"))?;
    let (_, part) = text
        .split_once("First VM in five commands")
        .context("no such chapter")?;
    let block = part.split("```").nth(1).context("no block of commands")?;
    let lines: Vec<&str> = block.lines().filter(|line| !line.trim().is_empty()).collect();
    ensure!(lines.len() == 5, "not five commands: {lines:?}");
    for line in lines {
        let command = line.split('#').next().unwrap_or_default().trim();
        let output = match command.strip_prefix("./hearth ") {
            Some(args) if args.contains("console") => {
                Console::open(platform.hearth(args))?.log_in("web")?;
                continue;
            }
            Some(args) => platform.hearth(args).ok()?,
            None => Cmd::new("sh").arg("-c").arg(command).ok()?,
        };
        if command.contains("image list") {
            output.expect_text(&["tiny"])?;
        } else if command.starts_with("dig") {
            let address = platform.address("web")?.to_string();
            ensure!(output.stdout.trim() == address, "expected {address}: {output}");
        }
    }
    leaks::wait_until_name_is_gone("web")
}
