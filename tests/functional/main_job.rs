//! Hearth's main use case: three VMs on three nodes, from `hearth up` to their deletion without leaks.
//!
//! Covers: plasmavmc-agent, plasmavmc-hypervisor, plasmavmc-core, plasmavmc-store, plasmavmc-vms, plasmavmc-hub,
//! plasmavmc-client, plasmavmc-dns, flashdns-nameserver, flashdns-core, flaredb-metrics, hearth::vm, hearth::metrics

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{self, Console, dig};
use hearth_tests::{Platform, Requirement, leaks, store, wait};

const NAMES: [&str; 3] = ["one", "two", "three"];

/// Returns the guests that boot Linux: `one`, or all three under `./test --full`. The others run the minimal
/// `light` image.
fn linux_guests() -> &'static [&'static str] {
    &NAMES[..test_env::size(1, NAMES.len())]
}

#[test]
fn three_vms_run_restart_and_are_deleted_without_leaks() -> Result<()> {
    let needs = [
        store::NEEDS_ETCDCTL,
        Requirement::Program("dig", "bind9-dnsutils"),
        Requirement::Program("ping", "iputils-ping"),
    ];
    Platform::scenario(&needs, |platform| {
        platform.up("--no-first-vm")?;
        platform.import_light_image()?;
        let baseline = leaks::VmResources::capture(platform)?;
        create_vms(platform).context("create")?;
        for name in linux_guests() {
            check_login_dns_and_network(platform, name).with_context(|| format!("guest `{name}`"))?;
        }
        super::guest_agent::check_basics(platform, "one").context("the guest agent")?;
        check_up_is_idempotent(platform).context("`hearth up` on a running platform")?;

        // `one` stays stopped while the platform restarts.
        check_stop(platform).context("stop")?;
        check_down_and_up(platform).context("`hearth down` and `hearth up`")?;
        check_start(platform).context("start")?;
        check_metrics(platform).context("metrics")?;
        delete_vms(platform, &baseline).context("delete")
    })
}

fn create_vms(platform: &Platform) -> Result<()> {
    // Request all three VMs before waiting for any, so that they boot in parallel.
    for name in NAMES {
        let image = if linux_guests().contains(&name) {
            "tiny"
        } else {
            "light"
        };
        platform
            .hearth(&format!(
                "vm create {name} --image {image} --cpus 1 --memory 128MiB"
            ))
            .ok()?;
    }
    for name in NAMES {
        platform.wait_until_settled(name, "running", 120)?;
    }

    let mut nodes = BTreeSet::new();
    for name in NAMES {
        let vm = platform.vm(name)?;
        nodes.insert(vm["node"].as_str().context("no node")?.to_owned());
        // This fails unless the VM has a QEMU process.
        platform.guest_pid(vm["id"].as_str().context("no id")?)?;
        wait::until_ok("the VM's name resolves", 30, || {
            check_dns(name, platform.address(name)?)
        })?;
    }
    ensure!(nodes.len() == 3, "not on three nodes: {nodes:?}");
    let vms = platform.json("vm list")?;
    ensure!(vms.as_array().map(Vec::len) == Some(3), "{vms}");
    Ok(())
}

fn check_login_dns_and_network(platform: &Platform, name: &str) -> Result<()> {
    let mut console = Console::open(platform.hearth(&format!("vm console {name}")))?;
    console.log_in(name)?;
    ensure!(console.run("echo $((6 * 7)) from $(hostname)")? == format!("42 from {name}"));

    // Fetch the metadata as cloud-init does in a distribution's image: from the URL in the SMBIOS serial
    // number, which reads `ds=nocloud;dsmode=net;s=URL`.
    let metadata = console.run("wget -qO- $(cut -d= -f4 /sys/class/dmi/id/product_serial)meta-data")?;
    ensure!(
        metadata.contains(&format!("local-hostname: \"{name}\"")),
        "{metadata}"
    );

    // Read the metadata as CirrOS and FreeBSD do: from a drive labelled `cidata`. That drive must not take a
    // `vd*` device name from the volumes.
    let output = console.run(
        "until [ -e /dev/sr0 ]; do sleep 0.1; done; mount -t iso9660 -o ro /dev/sr0 /run/seed; \
         cat /run/seed/meta-data; ls /sys/block",
    )?;
    ensure!(
        output.contains(&format!("\"local-hostname\": \"{name}\"")),
        "{output}"
    );
    ensure!(!output.contains("vdb"), "{output}");

    let address = platform.address(name)?;
    check_dns(name, address)?;
    // The sandbox runs as root, so the guest must be in the routed range and not behind QEMU's user network.
    ensure!(
        address.to_string().starts_with("10.77."),
        "{address} is not routed"
    );
    guest::wait_for_ping(address, 20)?;
    guest::wait_for_echo(address, 20)
}

fn check_dns(name: &str, address: IpAddr) -> Result<()> {
    let fqdn = format!("{name}.default.hearth.internal.");
    let forward = dig(&format!("{fqdn} A"))?;
    ensure!(
        forward == [address.to_string()],
        "{fqdn} is {forward:?}, not {address}"
    );
    let reverse = dig(&format!("-x {address}"))?;
    ensure!(reverse == [fqdn.clone()], "{address} is {reverse:?}, not {fqdn}");
    Ok(())
}

fn check_stop(platform: &Platform) -> Result<()> {
    let vm = platform.vm("one")?;
    let id = vm["id"].as_str().context("no id")?;
    let qemu_pid = platform.guest_pid(id)?;
    platform.hearth("vm stop one --wait").ok()?;
    let stopped = platform.vm("one")?;
    ensure!(stopped["state"] == "stopped", "{stopped}");
    ensure!(
        !hearth_tests::is_running(qemu_pid),
        "QEMU of a stopped VM is still running"
    );
    leaks::wait_until_name_is_gone("one")
}

fn check_start(platform: &Platform) -> Result<()> {
    platform.hearth("vm start one --wait").ok()?;
    let mut console = Console::open(platform.hearth("vm console one"))?;
    console.log_in("one")?;
    // The guest counts its boots in `/data/boots`. A count of 2 shows that the graceful stop flushed the
    // guest's disk and that the disk was preserved. The loop waits for the file to appear.
    let boots = console
        .run("for i in 1 2 3 4 5 6 7 8; do [ -e /data/boots ] && break; sleep 1; done; cat /data/boots")?;
    ensure!(boots == "2", "the guest counts {boots} boots of its disk");
    check_dns("one", platform.address("one")?)
}

/// Returns the processes that live for at least a second. This excludes the short helper programs that agents
/// run.
fn long_lived_processes(platform: &Platform) -> Vec<(u32, String)> {
    let mut processes = platform.sandbox().processes();
    std::thread::sleep(std::time::Duration::from_secs(1));
    let later = platform.sandbox().processes();
    processes.retain(|process| later.contains(process));
    processes
}

/// Checks that the services' metrics are stored. The recorder runs in the background, so this has to poll.
fn check_metrics(platform: &Platform) -> Result<()> {
    wait::until_ok("metrics are recorded", 90, || {
        let output = platform.hearth("metrics chainfire_has_leader").ok()?;
        output
            .expect_text(&["process=\"chainfire-1\"", "process=\"chainfire-3\""])
            .map(drop)
    })?;
    platform
        .hearth("metrics")
        .ok()?
        .expect_text(&["flaredb_sleeping_regions"])
        .map(drop)
}

fn check_up_is_idempotent(platform: &Platform) -> Result<()> {
    let before = long_lived_processes(platform);
    platform.up("--no-first-vm")?;
    let after = long_lived_processes(platform);
    ensure!(before == after, "processes changed from {before:?} to {after:?}");
    Ok(())
}

/// Checks that every VM returns to its earlier state. Expects that `one` is stopped and the others run.
fn check_down_and_up(platform: &Platform) -> Result<()> {
    let before = platform.vm("three")?;
    platform.hearth("down").ok()?;
    let remaining = platform.sandbox().processes();
    ensure!(remaining.is_empty(), "after `hearth down`: {remaining:?}");

    platform.up("--no-first-vm")?;
    platform.wait_until_running_again("two")?;
    platform.wait_until_running_again("three")?;
    let stopped = platform.vm("one")?;
    ensure!(stopped["state"] == "stopped", "{stopped}");
    let after = platform.vm("three")?;
    for field in ["id", "address", "node", "created_at"] {
        ensure!(after[field] == before[field], "{field} changed: {before} {after}");
    }
    for name in linux_guests().iter().filter(|name| **name != "one") {
        Console::open(platform.hearth(&format!("vm console {name}")))?.log_in(name)?;
    }
    check_dns("three", platform.address("three")?)
}

fn delete_vms(platform: &Platform, baseline: &leaks::VmResources) -> Result<()> {
    let mut ids = vec![];
    for name in NAMES {
        ids.push(platform.vm(name)?["id"].as_str().context("no id")?.to_owned());
    }
    for name in NAMES {
        platform.hearth(&format!("vm delete {name} --wait")).ok()?;
        platform
            .hearth(&format!("vm show {name}"))
            .expect_failure()?
            .expect_text(&[name])?;
        leaks::wait_until_name_is_gone(name)?;
    }
    baseline.wait_until_restored(platform, 20)?;
    leaks::assert_no_vm_files(platform, &ids)
}
