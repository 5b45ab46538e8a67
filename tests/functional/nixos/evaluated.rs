//! Evaluates the NixOS machines against a full checkout of nixpkgs, and runs the resulting firewall rules and
//! scripts.
//!
//! `nix/tests/machines.nix` defines the machines, among them `alpha` and `beta`. Disko is the tool that turns
//! a machine's disk layout into a partitioning script.
//!
//! Covers: nix/

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, Requirement, Sandbox, root, wait};
use serde_json::{Value, json};

use super::{instantiate, object, text, validate};

const DISK_MIB: u64 = 1280;

struct Checkouts {
    nixpkgs: String,
    disko: String,
}

/// Returns the paths of the nixpkgs and disko checkouts. If they are missing, reports the test as unsupported
/// and returns `None`.
fn checkouts() -> Option<Checkouts> {
    if let Ok(nixpkgs) = std::env::var("HEARTH_NIXPKGS")
        && let Ok(disko) = std::env::var("HEARTH_DISKO")
        && Path::new(&nixpkgs).join("nixos").is_dir()
    {
        return Some(Checkouts { nixpkgs, disko });
    }
    test_env::unsupported("HEARTH_NIXPKGS and HEARTH_DISKO name no checkouts of nixpkgs and disko");
    None
}

/// Evaluates an attribute of `nix/tests/machines.nix`, or the whole file if `attribute` is empty.
fn evaluate(checkouts: &Checkouts, attribute: &str) -> Result<Value> {
    let Checkouts { nixpkgs, disko } = checkouts;
    let command = instantiate("--eval --strict --json tests/machines.nix --arg nixpkgs").arg(nixpkgs);
    command
        .words("--arg disko")
        .arg(disko)
        .arg("--attr")
        .arg(attribute)
        .timeout_s(900)
        .ok()?
        .json()
}

#[test]
fn machines_evaluate_from_the_inventory_alone() -> Result<()> {
    let Some(checkouts) = checkouts() else {
        return Ok(());
    };
    let evaluation = evaluate(&checkouts, "")?;
    for (name, machine) in object(&evaluation["machines"])? {
        // `failed` lists the NixOS assertions that do not hold.
        ensure!(machine["failed"] == json!([]), "{name}: {machine:#}");
        // The installer has only the firmware of network cards and disk controllers.
        ensure!(machine["firmware"] == (name != "netboot"), "{name}: {machine:#}");
        for driver in ["megaraid_sas", "mpt3sas", "smartpqi", "vmd", "virtio_scsi"] {
            ensure!(
                machine["drivers"].to_string().contains(driver),
                "{name} lacks {driver}"
            );
        }
    }

    check_beta_mounts(&evaluation)?;
    check_specs_and_ports(&evaluation)?;
    ensure!(evaluation["commit"] == "1a2b3c4d5e6f", "{}", evaluation["commit"]);

    // A system update must not restart the unit that owns the guests.
    let guests_unit = text(&evaluation, "guestsUnit")?;
    ensure!(guests_unit.contains("X-RestartIfChanged=false"), "{guests_unit}");
    ensure!(guests_unit.contains("nftables"), "{guests_unit}");

    // The NIC of `beta` is a port of a bridge.
    let bridge_port_unit = text(
        &evaluation["machines"]["beta"]["networkUnits"],
        "15-bridge-port.network",
    )?;
    ensure!(
        bridge_port_unit.contains("PermanentMACAddress="),
        "{bridge_port_unit}"
    );
    ensure!(bridge_port_unit.contains("Bridge=vmbr0"), "{bridge_port_unit}");

    check_alpha(&evaluation)
}

/// `alpha` serves public DNS and has no FlareDB gateway, and `gamma` is a witness.
fn check_specs_and_ports(evaluation: &Value) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let machines = &evaluation["machines"];
    for (name, port, is_open) in [
        ("alpha", 53, true),
        ("alpha", 8448, false),
        ("beta", 8448, true),
        ("gamma", 8440, false),
    ] {
        validate(directory.path(), &machines[name]["spec"])?.ok()?;
        let open_ports: Vec<u16> =
            serde_json::from_value(machines[name]["ports"]["allowedTCPPorts"].clone())?;
        ensure!(open_ports.contains(&port) == is_open, "{name}: {open_ports:?}");
    }
    ensure!(
        machines["gamma"]["spec"]["roles"] == json!(["witness"]),
        "{:#}",
        machines["gamma"]
    );
    Ok(())
}

/// `beta` has a mirrored root and a data disk.
fn check_beta_mounts(evaluation: &Value) -> Result<()> {
    let mounts = &evaluation["machines"]["beta"]["mounts"];
    ensure!(mounts["/"] == "/dev/md/beta-root", "{mounts:#}");
    ensure!(
        mounts["/boot-mirror"] == "/dev/disk/by-serial/second-part1",
        "{mounts:#}"
    );
    ensure!(
        mounts["/var/lib/hearth"] == "/dev/disk/by-serial/data-part1",
        "{mounts:#}"
    );
    Ok(())
}

/// `alpha` has one disk, a serial console, and a VLAN on a bond.
fn check_alpha(evaluation: &Value) -> Result<()> {
    let alpha = &evaluation["machines"]["alpha"];
    ensure!(
        alpha["mounts"]["/"] == "/dev/disk/by-id/wwn-0x5000c500a1b2c3d4-part2",
        "{alpha:#}"
    );
    ensure!(alpha["kernelParams"][1] == "console=ttyS1,115200", "{alpha:#}");
    for (unit, line) in [
        ("30-bond0-ports.network", "52:54:00:90:00:0a 52:54:00:90:00:0b"),
        ("20-trunk.network", "Name=bond0"),
        ("10-cluster.netdev", "Id=7"),
        ("10-cluster.network", "Address=10.90.0.21/24"),
    ] {
        ensure!(
            text(&alpha["networkUnits"], unit)?.contains(line),
            "{unit}: {alpha:#}"
        );
    }
    Ok(())
}

#[test]
fn a_guest_behind_the_firewall_gets_its_address_metadata_and_dns() -> Result<()> {
    let Some(checkouts) = checkouts() else {
        return Ok(());
    };
    let firewall = evaluate(&checkouts, "firewall")?;
    // Remove a rule that looks up the empty set `temp-ports`. Some kernels reject it, and it matches nothing.
    let rules = firewall
        .as_str()
        .unwrap_or_default()
        .replace("meta l4proto . th dport @temp-ports accept", "");
    ensure!(rules.contains("policy drop"), "{rules}");
    Platform::scenario(&[Requirement::Program("nft", "nftables")], |platform| {
        Cmd::new("nft")
            .words("-f -")
            .stdin(format!("table inet nixos-fw {{\n{rules}}}\n"))
            .ok()?;
        platform.up("--nodes 1 --no-first-vm")?;
        platform.hearth("vm create web --image tiny --wait").ok()?;
        let address = platform.address("web")?.to_string();
        let mut console = Console::open(platform.hearth("vm console web"))?;
        console.log_in("web")?;
        for (command, expected) in [
            ("cat /run/address", address.as_str()),
            (
                "wget -q -O - http://169.254.169.254/latest/meta-data/local-ipv4; echo",
                &address,
            ),
            ("nslookup web.default.hearth.internal", &address),
        ] {
            let output = console.run(command)?;
            ensure!(output.contains(expected), "{command}: {output}");
        }

        // `doctor` has no complaint about the NixOS firewall.
        let doctor = platform.hearth("doctor").run()?;
        ensure!(!doctor.stdout.contains("nixos-fw"), "{doctor}");
        Ok(())
    })
}

/// Returns the disko script in `attribute`. The script calls the helper `disk-deactivate` in the Nix store,
/// but evaluation copies nothing there. The call is therefore redirected to the disko checkout.
fn disko_script(checkouts: &Checkouts, attribute: &str) -> Result<String> {
    let script = evaluate(checkouts, attribute)?;
    let script = script.as_str().unwrap_or_default();
    // `?` is only a fallback for a script that does not use the helper.
    let store_path = script
        .split(' ')
        .find(|word| word.ends_with("/disk-deactivate"))
        .unwrap_or("?");
    let checkout_path = format!("{}/disk-deactivate/disk-deactivate", checkouts.disko);
    Ok(script.replace(store_path, &checkout_path))
}

/// Creates an empty disk file, and returns the QEMU arguments that attach it as `device` with this serial
/// number.
fn create_disk(file: &str, serial: &str, device: &str) -> Result<String> {
    fs::File::create(file)?.set_len(DISK_MIB << 20)?;
    Ok(format!(
        " -drive file={file},format=raw,if=none,id={serial},discard=unmap,cache=unsafe -device {device},drive={serial},serial={serial}"
    ))
}

fn check_all_zeros(disk_file: &str) -> Result<()> {
    Cmd::new("cmp")
        .words(&format!("--bytes {DISK_MIB}M /dev/zero"))
        .arg(disk_file)
        .ok()
        .map(drop)
}

/// The guest's script installs `beta` on the disks `first`, `second` and `data`, and then erases them. The
/// old volume group spans `data` and the foreign disk `older`, which must not be written to.
#[test]
fn a_mirror_and_a_data_disk_replace_an_old_volume_group() -> Result<()> {
    let Some(checkouts) = checkouts() else {
        return Ok(());
    };
    if test_env::requires_full("an installation in a guest") {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name).display().to_string();
    fs::write(path("partition"), disko_script(&checkouts, "mirror")?)?;
    let mut devices = String::new();
    for disk in ["first", "second", "data", "older"] {
        devices += &create_disk(&path(disk), disk, "virtio-blk-pci")?;
    }
    let guest = Cmd::new(root().join("images/run-in-guest.sh"))
        .env("HEARTH_GUEST_DEVICES", devices)
        .arg(root().join("tests/functional/nixos/mirror-in-guest.sh"))
        .arg(root())
        .arg(path("partition"));
    guest
        .timeout_s(2000)
        .ok()?
        .expect_text(&["disk data is not empty", "ok: erased"])?;
    for disk in ["first", "second", "data"] {
        check_all_zeros(&path(disk))?;
    }
    Ok(())
}

/// The guest's script installs node01 on the disk `hearth-node01`, and then erases it. The disk `older` holds
/// another installation with the same partition labels, and must not be written to.
#[test]
fn disko_and_nixos_install_use_the_right_disk_and_an_erase_leaves_nothing() -> Result<()> {
    let Some(checkouts) = checkouts() else {
        return Ok(());
    };
    if test_env::requires_full("an installation in a guest") {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name).display().to_string();
    fs::write(path("partition"), disko_script(&checkouts, "partition")?)?;
    let mut devices = String::new();
    for (disk, device) in [
        (
            "hearth-node01",
            "nvme,logical_block_size=4096,physical_block_size=4096",
        ),
        ("older", "virtio-blk-pci"),
    ] {
        devices += &create_disk(&path(disk), disk, device)?;
    }
    let guest = Cmd::new(root().join("images/run-in-guest.sh"))
        .env("HEARTH_GUEST_DEVICES", devices)
        .arg(root().join("tests/functional/nixos/install-in-guest.sh"))
        .arg(root())
        .arg(&checkouts.nixpkgs)
        .arg(path("partition"));
    guest
        .timeout_s(2000)
        .ok()?
        .expect_text(&["is not empty", "ok: erased"])?;
    check_all_zeros(&path("hearth-node01"))
}

/// This test needs no nixpkgs: a stub stands in for the output of `nix build ./nix#netboot`.
#[test]
fn provisioning_network_serves_a_built_image() -> Result<()> {
    let needs = [
        Requirement::Program("dnsmasq", "dnsmasq-base"),
        Requirement::Program("curl", "curl"),
    ];
    let Some(sandbox) = Sandbox::enter(&needs)? else {
        return Ok(());
    };
    // The script keeps its state in `/run`, so hide the host's.
    nix::mount::mount(
        Some("tmpfs"),
        "/run",
        Some("tmpfs"),
        nix::mount::MsFlags::empty(),
        None::<&str>,
    )?;

    fs::write(sandbox.path().join("netboot.ipxe"), "#!ipxe\n")?;
    let network = |words| Cmd::new(root().join("scripts/provision-net.sh")).words(words);
    network("up").arg(sandbox.path()).ok()?;
    let script_url = "http://10.90.0.1:8080/netboot.ipxe";
    let dnsmasq_config = || fs::read_to_string("/run/hearth-provision/dnsmasq.conf");
    ensure!(dnsmasq_config()?.contains(script_url));
    wait::until_ok("the script is served", 60, || {
        Cmd::new("curl")
            .words("--silent --fail --noproxy *")
            .arg(script_url)
            .ok()?
            .expect_text(&["#!ipxe"])
            .map(drop)
    })?;

    // The boot source can be changed while the network is up.
    network("boot http://10.90.0.11:8446/boot.ipxe").ok()?;
    ensure!(dnsmasq_config()?.contains("10.90.0.11:8446"));
    // The bridge, and a port for each of three machines.
    ensure!(sandbox.interfaces()?.len() == 4);

    network("down").ok()?;
    ensure!(sandbox.interfaces()?.is_empty());
    ensure!(sandbox.processes().is_empty());
    Ok(())
}
