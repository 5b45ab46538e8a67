//! Hearth's main use case: three VMs on three nodes, from `hearth up` to their deletion without leaks.
//!
//! Covers: plasmavmc-agent, plasmavmc-hypervisor, plasmavmc-core, plasmavmc-store, plasmavmc-vms, plasmavmc-hub,
//! plasmavmc-client, plasmavmc-dns, flashdns-nameserver, flashdns-core, flaredb-metrics, hearth::vm, hearth::metrics

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{self, Console, dig};
use hearth_tests::{Need, Platform, leaks, store, wait};

const NAMES: [&str; 3] = ["one", "two", "three"];

/// Returns the guests that boot Linux. The others run the minimal `light` image.
fn linux_guests() -> &'static [&'static str] {
    &NAMES[..test_env::size(1, NAMES.len())]
}

#[test]
fn three_vms_from_up_to_nothing_left() -> Result<()> {
    let needs = [
        store::NEED,
        Need::Program("dig", "bind9-dnsutils"),
        Need::Program("ping", "iputils-ping"),
    ];
    Platform::scenario(&needs, |platform| {
        platform.up("--no-first-vm")?;
        platform.import_light_image()?;
        let clean = leaks::Traces::of(platform)?;
        create(platform).context("create")?;
        for name in linux_guests() {
            login_name_and_network(platform, name).with_context(|| format!("guest `{name}`"))?;
        }
        super::guest_agent::basics(platform, "one").context("the guest agent")?;
        up_again(platform).context("`hearth up` on a running platform")?;
        stop(platform).context("stop")?;
        down_and_up(platform).context("`hearth down` and `hearth up`")?;
        start(platform).context("start")?;
        metrics(platform).context("metrics")?;
        delete(platform, &clean).context("delete")
    })
}

fn create(platform: &Platform) -> Result<()> {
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
        platform.settled(name, "running", 120)?;
    }
    let mut nodes = BTreeSet::new();
    for name in NAMES {
        let vm = platform.vm(name)?;
        nodes.insert(vm["node"].as_str().context("no node")?.to_owned());
        platform.guest(vm["id"].as_str().context("no id")?)?;
        wait::until_ok("the VM's name resolves", 30, || {
            names_resolve(name, platform.address(name)?)
        })?;
    }
    ensure!(nodes.len() == 3, "not on three nodes: {nodes:?}");
    let listed = platform.json("vm list")?;
    ensure!(listed.as_array().map(Vec::len) == Some(3), "{listed}");
    Ok(())
}

fn login_name_and_network(platform: &Platform, name: &str) -> Result<()> {
    let mut console = Console::open(platform.hearth(&format!("vm console {name}")))?;
    console.log_in(name)?;
    ensure!(console.run("echo $((6 * 7)) from $(hostname)")? == format!("42 from {name}"));
    // Fetch the metadata as cloud-init does in a distribution's image: from the URL in the SMBIOS tables.
    let settings = console.run("wget -qO- $(cut -d= -f4 /sys/class/dmi/id/product_serial)meta-data")?;
    ensure!(
        settings.contains(&format!("local-hostname: \"{name}\"")),
        "{settings}"
    );
    // Read the metadata as CirrOS and FreeBSD do: from a drive labelled `cidata`. That drive must not take a
    // `vd*` device name from the volumes.
    let drive = console.run(
        "until [ -e /dev/sr0 ]; do sleep 0.1; done; mount -t iso9660 -o ro /dev/sr0 /run/seed; \
         cat /run/seed/meta-data; ls /sys/block",
    )?;
    ensure!(
        drive.contains(&format!("\"local-hostname\": \"{name}\"")) && !drive.contains("vdb"),
        "{drive}"
    );
    let address = platform.address(name)?;
    names_resolve(name, address)?;
    // The sandbox runs as root, so the guest must be on the routed network.
    ensure!(
        address.to_string().starts_with("10.77."),
        "{address} is not routed"
    );
    guest::answers_ping(address, 20)?;
    guest::answers_echo(address, 20)
}

fn names_resolve(name: &str, address: IpAddr) -> Result<()> {
    let full = format!("{name}.default.hearth.internal.");
    let found = dig(&format!("{full} A"))?;
    ensure!(
        found == [address.to_string()],
        "{full} is {found:?}, not {address}"
    );
    let back = dig(&format!("-x {address}"))?;
    ensure!(back == [full.clone()], "{address} is {back:?}, not {full}");
    Ok(())
}

fn stop(platform: &Platform) -> Result<()> {
    let vm = platform.vm("one")?;
    let id = vm["id"].as_str().context("no id")?;
    let first = platform.guest(id)?;
    platform.hearth("vm stop one --wait").ok()?;
    ensure!(
        platform.vm("one")?["state"] == "stopped",
        "{}",
        platform.vm("one")?
    );
    ensure!(
        !hearth_tests::is_running(first),
        "QEMU of a stopped VM is still running"
    );
    leaks::no_name("one")
}

fn start(platform: &Platform) -> Result<()> {
    platform.hearth("vm start one --wait").ok()?;
    let mut console = Console::open(platform.hearth("vm console one"))?;
    console.log_in("one")?;
    // The boot counter shows that the graceful stop flushed the guest's disk and that the disk was preserved.
    let boots = console
        .run("for i in 1 2 3 4 5 6 7 8; do [ -e /data/boots ] && break; sleep 1; done; cat /data/boots")?;
    ensure!(boots == "2", "the guest counts {boots} boots of its disk");
    names_resolve("one", platform.address("one")?)
}

/// Returns the processes that live for at least a second. This excludes the short helper programs that agents
/// run.
fn lasting(platform: &Platform) -> Vec<(u32, String)> {
    let mut all = platform.sandbox().processes();
    std::thread::sleep(std::time::Duration::from_secs(1));
    let later = platform.sandbox().processes();
    all.retain(|process| later.contains(process));
    all
}

/// Checks that the services' metrics are stored. The recorder runs in the background, so this has to poll.
fn metrics(platform: &Platform) -> Result<()> {
    wait::until_ok("metrics are recorded", 90, || {
        let shown = platform.hearth("metrics chainfire_has_leader").ok()?;
        shown
            .says(&["process=\"chainfire-1\"", "process=\"chainfire-3\""])
            .map(drop)
    })?;
    platform
        .hearth("metrics")
        .ok()?
        .says(&["flaredb_sleeping_regions"])
        .map(drop)
}

fn up_again(platform: &Platform) -> Result<()> {
    let before = lasting(platform);
    platform.up("--no-first-vm")?;
    let after = lasting(platform);
    ensure!(before == after, "processes changed from {before:?} to {after:?}");
    Ok(())
}

fn down_and_up(platform: &Platform) -> Result<()> {
    let three = platform.vm("three")?;
    platform.hearth("down").ok()?;
    let left = platform.sandbox().processes();
    ensure!(left.is_empty(), "after `hearth down`: {left:?}");

    platform.up("--no-first-vm")?;
    platform.runs_again("two")?;
    platform.runs_again("three")?;
    ensure!(
        platform.vm("one")?["state"] == "stopped",
        "{}",
        platform.vm("one")?
    );
    let again = platform.vm("three")?;
    for field in ["id", "address", "node", "created_at"] {
        ensure!(again[field] == three[field], "{field} changed: {three} {again}");
    }
    for name in linux_guests().iter().filter(|name| **name != "one") {
        Console::open(platform.hearth(&format!("vm console {name}")))?.log_in(name)?;
    }
    names_resolve("three", platform.address("three")?)
}

fn delete(platform: &Platform, clean: &leaks::Traces) -> Result<()> {
    let mut ids = vec![];
    for name in NAMES {
        ids.push(platform.vm(name)?["id"].as_str().context("no id")?.to_owned());
    }
    for name in NAMES {
        platform.hearth(&format!("vm delete {name} --wait")).ok()?;
        platform
            .hearth(&format!("vm show {name}"))
            .refused()?
            .says(&[name])?;
        leaks::no_name(name)?;
    }
    clean.are_all(platform, 20)?;
    leaks::no_file_names(platform, &ids)
}
