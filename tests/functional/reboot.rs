//! Guests shut down cleanly with their node, and restart in their configured order.
//!
//! A VM's `--start-delay` is the time that passes before the VMs later in the start order may start.
//!
//! Covers: plasmavmc-agent::shutdown, plasmavmc-agent::start_order, plasmavmc-store::shutdown, hearth::down,
//! hearth::stop_guests, hearth::vm::settings

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::booted::SystemdMachine;
use hearth_tests::machines::Machines;
use hearth_tests::{
    Cmd, Platform, Requirement, Sandbox, is_running, light_image, program, send_signal, wait,
};
use nix::sys::signal::Signal;
use serde_json::Value;

const SMALL_VM_ARGS: &str = "--image tiny --memory 96MiB --wait";
/// The name and options of each VM, in start order.
const VMS: [(&str, &str); 3] = [
    ("db", "--start-order 1 --start-delay 2 --shutdown-timeout 120"),
    ("app", "--start-order 2 --start-delay 2"),
    ("web", ""),
];

/// Waits until `field` of a VM contains `text`. `show` builds the command that prints the VM as JSON.
fn wait_for_field(show: impl Fn() -> Cmd, field: &str, text: &str) -> Result<()> {
    wait::until_ok(text, 180, || {
        let vm = show().ok()?.json()?;
        ensure!(
            vm[field].as_str().is_some_and(|value| value.contains(text)),
            "{vm}"
        );
        Ok(())
    })
}

/// Returns the start time of a VM's QEMU process, in hundredths of a second since boot.
fn started_at(sandbox: &Sandbox, vm: &Value) -> Result<u64> {
    let id = vm["id"].as_str().context("no id")?;
    let (pid, _) = wait::until("the guest is running", 180, || {
        Ok(sandbox
            .processes()
            .into_iter()
            .find(|(_, line)| line.starts_with("qemu-system") && line.contains(id)))
    })?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // `starttime` is the 22nd field.
    Ok(stat.split(' ').nth(21).context("no start time")?.parse()?)
}

#[test]
fn under_systemd_a_reboot_brings_three_vms_back_in_order() -> Result<()> {
    let needs = [
        Requirement::Program("qemu-system-x86_64", "qemu-system-x86"),
        Requirement::Program("systemd-analyze", "systemd"),
    ];
    let image = light_image()?;
    let Some(sandbox) = Sandbox::enter(&needs)? else {
        return Ok(());
    };
    let Some(machine) = SystemdMachine::start(&sandbox)? else {
        return Ok(());
    };

    // The machine sees this directory as `/mnt`.
    let share = SystemdMachine::share(sandbox.path());
    fs::copy(image, share.join("tiny.qcow2"))?;
    Cmd::new("cp")
        .arg(program("hearth")?)
        .arg(program("hearthd")?)
        .arg(&share)
        .ok()?;
    link_paths_and_log_shutdown(&machine)?;

    // Without units, `up` and `doctor` warn that nothing starts Hearth at boot.
    let up = || {
        machine
            .hearth("up --nodes 1 --no-first-vm --tiny-image /mnt/tiny.qcow2")
            .timeout_s(300)
    };
    up().ok()?.expect_text(&["--install-units"])?;
    machine
        .hearth("doctor")
        .run()?
        .expect_text(&["nothing starts Hearth at boot"])?;

    let vms = create_vms(&machine)?;
    let start_times = || {
        vms.iter()
            .map(|vm| started_at(&sandbox, vm))
            .collect::<Result<Vec<_>>>()
    };
    let times_before_reboot = start_times()?;

    // Installing the units does not disturb the guests.
    up().arg("--install-units")
        .ok()?
        .expect_text(&["starts and stops with the machine"])?;
    machine
        .hearth("status --local")
        .ok()?
        .expect_text(&["in hearth.service"])?;
    ensure!(
        start_times()? == times_before_reboot,
        "the installation restarted a guest"
    );

    // This write survives the reboot only if the guests shut down cleanly.
    run_in_linux_guests(&machine, "echo kept >/data/unsynced")?;
    // An HA VM waits for the quorum before it starts. The later VMs must not overtake it in the meantime.
    machine.hearth("vm update db --ha --wait").ok()?;

    let machine = machine.reboot()?;
    let log = fs::read_to_string(share.join("down.log"))?;
    ensure!(log.contains("3 guests shut down"), "{log}");
    ensure!(log.contains("all services have stopped"), "{log}");
    let times_after_reboot = start_times()?;

    // The start delays of 2 s must separate the guests by more than 1.5 s.
    let min_gap_centiseconds = 150;
    ensure!(
        times_after_reboot.is_sorted_by(|earlier, later| earlier + min_gap_centiseconds < *later),
        "started at {times_after_reboot:?}"
    );

    // The write is there, and the guests' file systems were unmounted cleanly.
    run_in_linux_guests(
        &machine,
        "grep kept /data/unsynced && ! dmesg | grep -i 'unchecked fs'",
    )
}

/// Installs `hearth`, makes the data directory a symbolic link, and sends the output of the unit that shuts
/// the guests down to `/mnt/down.log`.
fn link_paths_and_log_shutdown(machine: &SystemdMachine) -> Result<()> {
    let setup = "ln -sf /mnt/hearth /usr/bin/hearth; mkdir /srv/data; ln -s /srv/data /var/lib/hearth
        mkdir -p /etc/systemd/system/hearth-guests.service.d; cd /etc/systemd/system/hearth-guests.service.d
        printf '[Service]\\nStandardError=append:/mnt/down.log\\n' >log.conf";
    machine.run("sh").arg("-ec").arg(setup).ok()?;
    Ok(())
}

/// Creates the VMs in reverse, so that the order of creation cannot explain the order of starts.
fn create_vms(machine: &SystemdMachine) -> Result<Vec<Value>> {
    let mut vms = Vec::new();
    for (name, options) in VMS.into_iter().rev() {
        let create = format!("-o json vm create {name} {SMALL_VM_ARGS} {options}");
        let vm = machine.hearth(&create).ok()?.json()?;
        // Keep `vms` in start order.
        vms.insert(0, vm);
    }
    Ok(vms)
}

/// Runs `script` in each guest. Does nothing except under `./test --full`, because only then do the guests
/// run Linux.
fn run_in_linux_guests(machine: &SystemdMachine, script: &str) -> Result<()> {
    if !test_env::is_full() {
        return Ok(());
    }
    for (name, _) in VMS {
        let exec = |script| {
            machine
                .hearth(&format!("vm exec {name} -- sh -c"))
                .arg(script)
                .ok()
                .map(drop)
        };
        wait::until_ok("the guest has booted", 600, || exec("test -e /data/boots"))?;
        exec(script)?;
    }
    Ok(())
}

#[test]
fn guests_shut_down_without_their_agent_and_start_after_their_delays() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        // Reach the data directory through a symbolic link.
        let real_dir = platform.data().with_extension("real");
        fs::create_dir_all(platform.data())?;
        fs::rename(platform.data(), &real_dir)?;
        std::os::unix::fs::symlink(real_dir, platform.data())?;
        platform.up("--nodes 1 --no-first-vm")?;
        guests_shut_down_without_their_agent(platform).context("a shutdown without the agent")?;
        platform.hearth("vm delete web --wait").ok()?;
        a_delay_holds_up_only_its_project_and_a_start_request_skips_it(platform).context("start delays")
    })
}

fn guests_shut_down_without_their_agent(platform: &Platform) -> Result<()> {
    platform.hearth(&format!("vm create web {SMALL_VM_ARGS}")).ok()?;
    platform.hearth("vm pause web --wait").ok()?;

    // Stop the services, including the agent. The paused guest stays behind.
    let supervisor = platform.pid("supervisor")?;
    send_signal(supervisor, Signal::SIGTERM);
    wait::until_true("the services have stopped", 120, || Ok(!is_running(supervisor)))?;
    ensure!(platform.guests().len() == 1);

    // `down` still shuts the guest down, and `up` brings it back.
    platform
        .hearth("down --guest-timeout 200")
        .timeout_s(300)
        .ok()?
        .expect_text(&["1 guests shut down"])?;
    ensure!(platform.guests().is_empty());
    platform.up("")?;
    wait::until("the guest is back", 120, || Ok(platform.guests().pop())).map(drop)
}

fn a_delay_holds_up_only_its_project_and_a_start_request_skips_it(platform: &Platform) -> Result<()> {
    let hearth_ok = |args: &str| platform.hearth(args).ok();
    let show = |name: &'static str| move || platform.hearth("-o json vm show").words(name);
    hearth_ok("iam project create other")?;
    for vm in [
        "db",
        "app --start-order 2 --start-delay 3600",
        "web",
        "own --project other",
    ] {
        hearth_ok(&format!("vm create {vm} {SMALL_VM_ARGS}"))?;
    }

    // Invalid values are refused with advice on what to use instead.
    for invalid_option in [
        "--start-order 10000",
        "--start-delay 3601",
        "--shutdown-timeout 0",
        "--start-order first",
    ] {
        platform
            .hearth("vm update db")
            .words(invalid_option)
            .expect_failure()?
            .expect_text(&["use "])?;
    }

    // The settings take effect without a restart of the VM, so no change is pending.
    hearth_ok("vm update db --start-order 1 --start-delay 3600 --wait")?;
    ensure!(platform.vm("db")?["pending"].is_null());

    // After a restart, the one-hour delay of `db` holds up `app`, but not the other project.
    hearth_ok("down")?;
    platform.up("")?;
    wait_for_field(show("own --project other"), "state", "running")?;
    wait_for_field(show("db"), "state", "running")?;
    wait_for_field(show("app"), "state_reason", "after `db`")?;

    // The delay survives a crash of the agent, so `app` keeps waiting. `web` starts, because a start request
    // skips the delay.
    platform.restart("agent-node01", Signal::SIGKILL)?;
    hearth_ok("vm start web --wait")?;
    let expected_running = ["db", "web", "own"];
    ensure!(
        platform.guests().len() == expected_running.len(),
        "the agent's restart ended the delay"
    );

    // Removing the delay lets `app` start.
    hearth_ok("vm update db --start-delay default --wait")?;
    wait_for_field(show("app"), "state", "running")
}

#[test]
fn the_control_plane_stays_up_while_another_node_stops_an_ha_guest() -> Result<()> {
    let image = light_image()?;
    Machines::scenario(2, &[], |machines| {
        machines.share_kvm_verdict()?;
        let control = machines.get(1)?;
        let compute = machines.get(2)?;
        control
            .hearth("up --no-first-vm --address")
            .arg(&control.address)
            .env("HEARTH_TINY_IMAGE", image)
            .ok()?;
        let token = control
            .hearth("node token create --name node02 --roles compute")
            .ok()?;
        compute
            .hearth("join")
            .arg(&control.address)
            .arg("--token")
            .arg(token.stdout.trim())
            .ok()?;
        control.hearth("node show node02").ok()?.expect_text(&["ready"])?;
        // The VM must land on the compute-only node.
        control.hearth("node cordon node01").ok()?;

        let file = machines.path().join("slow.raw");
        fs::write(&file, halting_disk())?;
        control.hearth("image import --name slow").arg(file).ok()?;
        control
            .hearth("vm create slow --image slow --memory 96MiB --ha --wait")
            .ok()?;

        // Shut both machines down at once. If the control plane stopped first, the other node would lose its
        // quorum and its guard process would kill the HA guest. The guest must instead reach its timeout.
        std::thread::scope(|scope| {
            let control_thread = scope.spawn(|| control.hearth("down --host-shutdown").ok());
            let compute_result = compute.hearth("down --guest-timeout 20").ok();
            let control_result = control_thread.join().ok().context("the thread panicked")?;
            control_result?;
            compute_result?
                .expect_text(&["did not shut down in time"])
                .map(drop)
        })?;
        let guard_log = fs::read_to_string(compute.data().join("log/guard-node02.log"))?;
        ensure!(!guard_log.contains("killing the guest"), "{guard_log}");
        Ok(())
    })
}

/// A boot sector that halts the CPU, so the guest ignores the power button for longer than fencing
/// takes.
fn halting_disk() -> Vec<u8> {
    const CLI: u8 = 0xfa;
    const HLT: u8 = 0xf4;
    const BOOT_SIGNATURE: [u8; 2] = [0x55, 0xaa];
    const BOOT_SIGNATURE_OFFSET: usize = 510;

    let mut disk = vec![CLI, HLT];
    disk.resize(BOOT_SIGNATURE_OFFSET, 0);
    disk.extend(BOOT_SIGNATURE);
    disk.resize(1 << 20, 0);
    disk
}
