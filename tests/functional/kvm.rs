//! Tests a compute node with real KVM, vhost-net and cgroups. The node is an emulated machine, so the test's
//! host needs none of them.
//!
//! Covers: plasmavmc-hypervisor::kvm, plasmavmc-agent::capacity, hearth::vm::hardware, hearth::vm::settings

mod firecracker;
mod node;
mod passthrough;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{tiny_image, wait};

use self::node::Node;
use super::machines::create_join_token;
use super::suspend::create_sleeper_and_wait_for_wakeup;

/// Timeout of each step. A guest under emulated KVM takes a minute or two to boot.
const STEP_TIMEOUT_S: u64 = 600;
/// The pause after a failed request to a booting guest. It is long, because each request takes the node's
/// only CPU away from that guest.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Confined QEMU processes get user ids from a reserved range, which starts here.
const FIRST_CONFINED_UID: u32 = 0x7000_0000;

#[test]
fn a_node_runs_guests_under_kvm_with_vhost_net_and_cgroups() -> Result<()> {
    if test_env::requires_full("KVM inside an emulated machine") {
        return Ok(());
    }
    let kernel = tempfile::tempdir()?;
    node::download_kernel(kernel.path())?;
    Machines::scenario(1, &[], |machines| {
        let extra_hardware = "";
        let mut node = Node::boot(machines, kernel.path(), extra_hardware)?;
        run_checks(machines, &mut node).inspect_err(|_| node.show_logs())
    })
}

fn run_checks(machines: &Machines, node: &mut Node) -> Result<()> {
    let control = machines.get(1)?;
    join_cluster(control, node).context("joining")?;
    check_windows_preset(machines, node).context("the Windows preset")?;
    let extra_options = "";
    boot_linux_guest(control, extra_options).context("booting Linux")?;
    check_confinement(node).context("the QEMU process")?;
    check_hot_plug(control, node).context("hot-plug")?;

    check_snapshot_is_consistent(control)?;
    check_deletion_removes_cgroup(control, node)
}

fn check_snapshot_is_consistent(control: &Machine) -> Result<()> {
    control.hearth("vm snapshot create web one --wait").ok()?;
    let snapshot = control.hearth("-o json vm snapshot show web one").ok()?.json()?;
    ensure!(snapshot["consistent"] == true, "{snapshot}");
    Ok(())
}

fn check_deletion_removes_cgroup(control: &Machine, node: &mut Node) -> Result<()> {
    control.hearth("vm delete web --wait").ok()?;
    let cgroups = node.run("find /sys/fs/cgroup/hearth -mindepth 1 -type d")?;
    ensure!(cgroups.is_empty(), "cgroups are left: {cgroups}");
    Ok(())
}

/// Starts a control plane on `control`, and joins the emulated node to it under the name `nested`.
fn join_cluster(control: &Machine, node: &mut Node) -> Result<()> {
    control
        .hearth("up --only control-plane --no-first-vm --address")
        .arg(&control.address)
        .ok()?;
    let token = create_join_token(control, "--name nested --roles compute")?;
    node.run(&format!("hearth join {} --token {token}", control.address))?;
    // An agent normally chooses KVM only if a test guest boots quickly with it. This node has no image for
    // that guest, and its emulated KVM would be too slow anyway. So force the choice.
    node.run("hearth config set agent.accelerator kvm --restart")?;
    wait::until_ok("the node reports its features", STEP_TIMEOUT_S, || {
        let node_json = control.hearth("-o json node show nested").ok()?.json()?;
        let features = &node_json["host"]["features"];
        for name in ["kvm", "vhost-net", "cgroup", "confinement", "hyper-v"] {
            let mut listed = features.as_array().into_iter().flatten();
            let is_available = listed.any(|feature| feature["name"] == name && feature["available"] == true);
            ensure!(is_available, "no {name}: {features}");
        }
        ensure!(node_json["state"] == "ready", "{node_json}");
        Ok(())
    })
}

/// Checks QEMU's arguments for `--os windows`. The preset has 4 GiB of memory. Its default range for memory
/// hot-plug does not fit into the node's 36 address bits, so `maxmem` must be reduced.
fn check_windows_preset(machines: &Machines, node: &mut Node) -> Result<()> {
    let control = machines.get(1)?;
    // The preset uses UEFI, with Secure Boot and a TPM. Turn all three off, because QEMU 7.2, which emulates
    // the node, can abort while a guest of that node runs the UEFI firmware.
    let options =
        "--os windows --cpus 1 --cpu-model baseline --firmware bios --secure-boot=false --tpm=false";
    // Create the VM `sleeper`. It needs no operating system: its boot sector only suspends the guest and
    // reports the wake-up.
    create_sleeper_and_wait_for_wakeup(&|words| control.hearth(words), machines.path(), options)?;

    // `cmdline` separates the arguments with NUL bytes.
    let arguments = in_qemu_process(node, r"tr '\0' ' ' <cmdline")?;
    for expected in [
        "-accel kvm",
        "-cpu qemu64,enforce=on",
        "hv-stimer=on",
        "-m 4096M,slots=16,maxmem=14336M",
    ] {
        ensure!(arguments.contains(expected), "no `{expected}` in {arguments}");
    }
    control.hearth("vm stop sleeper --force --wait").ok()?;
    control.hearth("vm delete sleeper --wait").ok().map(drop)
}

/// Boots the VM `web` with one vCPU and 256 MiB, and checks its hypervisor and network.
fn boot_linux_guest(control: &Machine, extra_options: &str) -> Result<()> {
    control
        .hearth("image import --name tiny")
        .arg(tiny_image()?)
        .ok()?;
    control
        .hearth("vm create web --image tiny --memory 256MiB --max-memory 1GiB --wait-for running")
        .words(extra_options)
        .ok()?;
    wait::until_ok("the guest has booted", STEP_TIMEOUT_S, || {
        let result = control
            .hearth("vm exec web -- sh -c")
            .arg("ip route | grep default")
            .ok();
        if result.is_err() {
            std::thread::sleep(POLL_INTERVAL);
        }
        result.map(drop)
    })?;

    wait_for_guest_output(control, "hostname", "web")?;
    let vm = control.hearth("-o json vm show web").ok()?.json()?;
    let address = vm["address"].as_str().context("no address")?;
    wait_for_guest_output(control, "dmesg | grep Hypervisor", "Hypervisor detected: KVM")?;
    // The guest is offered no ACPI sleep states, only on (S0) and off (S5).
    wait_for_guest_output(control, "dmesg | grep 'ACPI.*supports S'", "(supports S0 S5)")?;
    wait_for_guest_output(control, "ip address show eth0", &format!("inet {address}/"))?;
    wait_for_guest_output(
        control,
        "nslookup -type=a web.default.hearth.internal",
        &format!("Address: {address}"),
    )
}

/// Checks the devices, user and cgroup of the QEMU process of `web`.
fn check_confinement(node: &mut Node) -> Result<()> {
    let files = in_qemu_process(node, "ls -l fd/")?;
    ensure!(files.contains("/dev/vhost-net"), "{files}");
    ensure!(files.contains("kvm-vcpu:0"), "{files}");

    let user: u32 = in_qemu_process(node, "grep ^Uid status | cut -f 2")?.parse()?;
    ensure!(user >= FIRST_CONFINED_UID, "QEMU runs as user {user}");

    let vcpus = 1;
    let memory_mib = 256;
    check_cgroup_limits(node, vcpus, memory_mib)
}

fn check_hot_plug(control: &Machine, node: &mut Node) -> Result<()> {
    // Add a vCPU and memory.
    control
        .hearth("vm update web --cpus 2 --memory 384MiB --wait")
        .ok()?;
    wait_for_guest_output(control, "cat /sys/devices/system/cpu/online", "0-1")?;
    // 384 MiB are three memory blocks of 128 MiB.
    wait_for_guest_output(
        control,
        "grep -l online /sys/devices/system/memory/*/state | wc -l",
        "3",
    )?;
    let vcpus = 2;
    let memory_mib = 384;
    check_cgroup_limits(node, vcpus, memory_mib)?;

    // Add a NIC. The guest must see it and get its address by DHCP.
    control.hearth("network create back --subnet 10.20.0.0/24").ok()?;
    control
        .hearth("vm nic add web --network back --address 10.20.0.6 --wait")
        .ok()?;
    wait_for_guest_output(control, "ls /sys/class/net", "eth1")?;
    wait_for_guest_output(
        control,
        "ip link set eth1 up; udhcpc -i eth1 -nq -s /bin/true 2>&1",
        "lease of 10.20.0.6",
    )?;
    let vhost_fd_count: u32 = in_qemu_process(node, "ls -l fd/ | grep -c /dev/vhost-net")?.parse()?;
    // The first NIC accounts for one descriptor.
    ensure!(vhost_fd_count > 1, "the added NIC does not use vhost-net");
    Ok(())
}

/// Compares QEMU's cgroup limits with those in `docs/reference/hosts.md`.
fn check_cgroup_limits(node: &mut Node, vcpus: u64, memory_mib: u64) -> Result<()> {
    // The third field of `/proc/PID/cgroup` is the path of the process's cgroup.
    let actual = in_qemu_process(
        node,
        "cd /sys/fs/cgroup$(cut -d : -f 3 cgroup); cat cpu.max memory.max pids.max",
    )?;

    // QEMU gets one core more than the guest has vCPUs. `cpu.max` is a quota and a period in microseconds.
    let period_us = 100_000;
    let quota_us = (vcpus + 1) * period_us;
    let overhead_mib = memory_mib / 32 + 512;
    let disk_cache_mib = 340;
    let max_memory_bytes = (memory_mib + overhead_mib + disk_cache_mib) << 20;
    let max_tasks = vcpus + 2048;
    let expected = format!("{quota_us} {period_us}\n{max_memory_bytes}\n{max_tasks}");
    ensure!(actual == expected, "the limits are {actual:?}, not {expected:?}");
    Ok(())
}

/// Runs a script in the `/proc` directory of the node's only QEMU process.
fn in_qemu_process(node: &mut Node, script: &str) -> Result<String> {
    node.run(&format!(
        "cd /proc/$(cat $HEARTH_DATA_DIR/agent-*/vms/*/qemu.pid); {script}"
    ))
}

/// Repeats `script` in the guest until it prints `expected`, because the guest notices hot-plug with a delay.
/// A failing command is not repeated.
fn wait_for_guest_output(control: &Machine, script: &str, expected: &str) -> Result<()> {
    let description = format!("`{script}` in the guest");
    // An error from the closure causes a retry. So a command's failure is kept here, and ends the wait.
    let mut command_result = Ok(());
    wait::until_ok(&description, STEP_TIMEOUT_S, || {
        match control.hearth("vm exec web -- sh -ec").arg(script).ok() {
            Ok(output) => ensure!(output.stdout.contains(expected), "no `{expected}`: {output}"),
            Err(error) => command_result = Err(error),
        }
        Ok(())
    })?;
    command_result
}
