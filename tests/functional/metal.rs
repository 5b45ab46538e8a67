//! A machine with blank disks boots from the network, is discovered, approved and installed, boots from its
//! disk, and joins the cluster.
//!
//! Covers: kindling-installer, kindling-server::metal, kindling-client, hearth::metal, hearth::metal_layout

use anyhow::{Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::metal::{self, Firmware, Metal};
use hearth_tests::{Cmd, metal_image, program, root, send, tiny_image};
use nix::sys::signal::Signal;

#[test]
fn a_blank_machine_becomes_a_node() -> Result<()> {
    if test_env::requires_full("installing an emulated machine") {
        return Ok(());
    }
    // Build the image first, because that downloads packages and the sandbox has no external network.
    let files = metal_image()?;
    Machines::scenario(1, &[metal::NEED], |machines| {
        let first = machines.get(1)?;
        metal::lead_here(first, &files, metal::ADDRESSES)?;
        let mut metal = Metal::new(machines, 7, Firmware::Bios, 2)?;
        metal.switch_on(&["OTHER", "DISK7"])?;
        becomes_a_node(machines, first, &metal)
    })
}

fn becomes_a_node(machines: &Machines, first: &Machine, metal: &Metal) -> Result<()> {
    let mac = &metal.mac;
    metal.until_says("waiting for `hearth metal approve")?;
    let found = metal.shown(first)?;
    ensure!(found["state"] == "discovered", "{found}");
    ensure!(
        found["facts"]["disks"].as_array().map(Vec::len) == Some(2),
        "{found}"
    );
    let choice = first
        .hearth(&format!("metal approve {mac} --as node07"))
        .refused()?;
    choice.says(&["several disks", "DISK7", "OTHER", "--disk"])?;
    let unknown = first.hearth(&format!("metal approve {mac} --as node07 --disk DISK8"));
    unknown.refused()?.says(&["no disk `DISK8`"])?;
    let taken = first.hearth(&format!("metal approve {mac} --as node01 --disk DISK7"));
    taken.refused()?.says(&["in the cluster already"])?;
    ensure!(
        metal.is_untouched("DISK7")?,
        "the disk was written to before the approval"
    );

    first.done(&format!(
        "metal approve {mac} --as node07 --disk DISK7 --roles control-plane,compute"
    ))?;
    metal.until_says("format begun")?;
    send(first.pid("kindling")?, Signal::SIGKILL);
    metal.until_says("finish done")?;
    ensure!(
        metal.is_untouched("OTHER")?,
        "the disk that was not approved was written to"
    );
    metal.until_says("hearth: node07 runs")?;
    metal.until("the node is ready", || {
        Ok(first.done("-o json node show node07")?.json()?["state"] == "ready")
    })?;
    let joined = metal.shown(first)?;
    ensure!(
        joined["state"] == "joined" && joined["last"]["step"] == "finish",
        "{joined}"
    );
    first
        .done(&format!("metal watch {mac}"))?
        .says(&["finish done", "joined"])?;
    first
        .ask(&format!("metal wipe {mac}"))?
        .says(&["hearth node remove node07"])?;
    no_token_lies_about(machines)
}

/// Checks that no join token appears in the first machine's logs and files, or on the new machine's console.
fn no_token_lies_about(machines: &Machines) -> Result<()> {
    let found = Cmd::new("grep")
        .words("--recursive --text --only-matching --extended-regexp --devices=skip --exclude=*.raw -e")
        .arg("node07\\.[A-Za-z0-9_-]{22}\\.")
        .arg(machines.path())
        .run()?;
    ensure!(found.stdout.is_empty(), "the token is stored in {}", found.stdout);
    Ok(())
}

#[test]
fn the_readmes_commands_work_on_the_installed_system() -> Result<()> {
    if test_env::requires_full("a bare-metal system with all host programs") {
        return Ok(());
    }
    // Avoid /tmp, because Hearth refuses to store backups there.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let build = Cmd::new(root().join("images/metal/build.sh"))
        .words("--kernel cloud --fast --tiny-image")
        .arg(tiny_image()?);
    build
        .arg(program("hearth")?.with_file_name(""))
        .arg(directory.path())
        .limit_s(900)
        .ok()?;
    let scripts = root().join("tests/functional");
    let container = Cmd::new("unshare")
        .words("--net --mount --pid --fork --kill-child")
        .arg(scripts.join("metal-container.sh"));
    container
        .arg("system.tar.gz")
        .arg(scripts.join("readme.sh"))
        .dir(directory.path())
        .limit_s(1800)
        .ok()
        .map(drop)
}
