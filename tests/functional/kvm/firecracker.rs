//! Runs Linux guests under the real Firecracker and its jailer, on the emulated node.
//!
//! Covers: plasmavmc-hypervisor::firecracker, plasmavmc-init

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, tiny_image_with_kernels, wait};

use super::node::{self, Node};
use super::{STEP_TIMEOUT_S, create_join_token};
use crate::functional::containers::{NEEDS, Scenario};

/// Firecracker needs XSAVE, and puts devices above 36 address bits.
const CPU_FEATURES: &str = "+xsave,+xsaveopt,phys-bits=40";

#[test]
fn jailed_firecracker_runs_containers() -> Result<()> {
    if test_env::requires_full("KVM inside an emulated machine") {
        return Ok(());
    }
    let Some(program) = std::env::var_os("HEARTH_FIRECRACKER").map(PathBuf::from) else {
        test_env::unsupported("HEARTH_FIRECRACKER names no firecracker binary");
        return Ok(());
    };
    ensure!(
        program.with_file_name("jailer").exists(),
        "there is no `jailer` beside HEARTH_FIRECRACKER"
    );
    print!("{}", Cmd::new(&program).arg("--version").ok()?.stdout);
    let images = tiny_image_with_kernels()?;
    let kernel = tempfile::tempdir()?;
    node::download_kernel(kernel.path())?;
    Machines::scenario(1, NEEDS, |machines| {
        let control = machines.get(1)?;
        let mut node = Node::boot_with_cpu(machines, kernel.path(), CPU_FEATURES, "")?;
        let mut run = || {
            join(control, &mut node, &program.display().to_string())?;
            import_images(control, &images)?;
            Scenario::new(machines, "firecracker")?.check_guests()?;
            check_jail(control, &mut node)
        };
        run().inspect_err(|_| node.show_logs())
    })
}

fn join(control: &Machine, node: &mut Node, program: &str) -> Result<()> {
    control
        .hearth("up --only control-plane --no-first-vm --address")
        .arg(&control.address)
        .ok()?;
    let token = create_join_token(control, "--name nested --roles compute")?;
    node.run(&format!("hearth join {} --token {token}", control.address))?;
    // A node offers Firecracker only if it uses KVM, and this one has no image with which to probe that.
    node.run("hearth config set agent.accelerator kvm")?;
    node.run(&format!(
        "hearth config set agent.hypervisors.firecracker.program {program} --restart"
    ))?;
    wait::until_ok("the node offers Firecracker", STEP_TIMEOUT_S, || {
        let node = control.hearth("-o json node show nested").ok()?.json()?;
        ensure!(
            node["hypervisors"].to_string().contains("firecracker") && node["state"] == "ready",
            "{node}"
        );
        Ok(())
    })
}

/// Imports the default kernel images from their parts. Linux cannot use the XSAVE that the node emulates.
fn import_images(control: &Machine, tiny: &std::path::Path) -> Result<()> {
    let script = r#"
        cd "$HOME"
        for name in microvm-kernel tiny-kernel; do
          tar -xf "${TINY%/*}/$name.tar"
          hearth image import kernel --name $name --initrd initrd --boot-args "$(cat cmdline) noxsave"
        done
        hearth image import "$TINY" --kernel tiny-kernel"#;
    control.shell(script).env("TINY", tiny).ok().map(drop)
}

fn check_jail(control: &Machine, node: &mut Node) -> Result<()> {
    control
        .hearth("run app-1 --hypervisor firecracker --detach --name jailed")
        .ok()?;
    let script = "cd /proc/$(pidof firecracker); grep ^Uid status | cut -f 2; ls root/; \
        cat /sys/fs/cgroup$(cut -d : -f 3 cgroup)/cpu.max";
    let facts = node.run(script)?;
    let user: u32 = facts.lines().next().context("no user")?.parse()?;
    ensure!(
        user != 0 && !facts.contains("usr") && facts.ends_with("200000 100000"),
        "{facts}"
    );
    control.hearth("vm delete jailed --purge --wait").ok()?;
    let cgroups = node.run("find /sys/fs/cgroup/hearth -mindepth 1 -type d")?;
    ensure!(cgroups.is_empty(), "cgroups are left: {cgroups}");
    Ok(())
}
