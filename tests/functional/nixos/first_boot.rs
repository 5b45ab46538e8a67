//! The first machine of a NixOS cluster: it creates the cluster, follows its spec, gives advice that fits
//! NixOS, and serves the systems of the other machines.
//!
//! Covers: nix/, packaging/, hearth-node, hearth::cluster, kindling-server::metal, plasmavmc-agent::net

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Requirement, wait};

use super::installer::{Installer, dependency_files, node02};
use super::machine::{NixosMachine, inventory};

const NEEDS: [Requirement; 3] = [
    Requirement::Program("curl", "curl"),
    Requirement::Program("nft", "nftables"),
    Requirement::Program("nix", "nix-bin"),
];
/// Chainfire's Raft port, which only the inventory's machines may reach.
const RAFT_PORT: u16 = 2380;
/// From here on, the kernel has chosen the port, as for outgoing queries and migrations.
const FIRST_EPHEMERAL_PORT: u16 = 32768;
/// An `nft` on an overloaded host: its first run never ends.
const SLOW_NFT: &str = r#"#!/bin/sh
if mkdir "$0.has-run" 2>/dev/null; then exec sleep 120; fi
PATH=${PATH#*:} exec nft "$@"
"#;

#[test]
fn the_first_machine_follows_its_spec_and_installs_the_others() -> Result<()> {
    Machines::scenario(2, &NEEDS, |machines| {
        machines.share_kvm_verdict()?;
        let machine = machines.get(1)?;
        let settings = format!(
            r#"disabled_roles = [ "metrics" "flaredb-gateway" ]; overrides.flashdns.public_addresses = [ "{}" ];"#,
            machine.address
        );
        let other = machines.get(2)?;
        let cluster = inventory(&[&machine.address, &other.address]);
        let nixos = NixosMachine::install(machine, &cluster, "node01", &settings)?;

        let slow_programs = machines.path().join("slow");
        fs::create_dir(&slow_programs)?;
        fs::write(slow_programs.join("nft"), SLOW_NFT)?;
        fs::set_permissions(slow_programs.join("nft"), fs::Permissions::from_mode(0o755))?;
        let output = nixos.first_boot(None)?.env("EXTRA_PATH", &slow_programs).ok()?;
        // The agent has tried again after the timeout.
        let agent_log = fs::read_to_string(machine.data().join("log/agent-node01.log"))?;
        ensure!(agent_log.contains("was not done after"), "{agent_log}");
        ensure!(!agent_log.contains("user-mode networking"), "{agent_log}");

        output.expect_text(&["hearth image import", "add it to the inventory"])?;
        for unfit in ["apt", "--image tiny", "hearth join", "building the tiny"] {
            ensure!(!output.to_string().contains(unfit), "{unfit}: {output}");
        }
        check_advice(machine)?;

        // This is what the update gate asks. The inventory's other machine has not joined, and is not missed.
        machine.hearth_ok("chainfire status")?;
        let status = machine.hearth_ok("status --local")?;
        ensure!(!status.stdout.contains("flaredb-gateway"), "{status}");
        ensure!(!machine.data().join("run/metrics.pid").exists());

        install_from_kindling(machine, other, &machines.path().join("installer"))?;
        check_firewall_opens_what_listens(&nixos)?;

        machine.hearth_ok("reset --yes")?;
        nixos.check_spec_is_linked()
    })
}

fn check_advice(machine: &Machine) -> Result<()> {
    for (command, advice) in [
        (
            "config set agent.vcpus 1",
            "`services.hearth.spec.overrides.agent.vcpus`",
        ),
        (
            "metal dhcp --serve --proxy --interface eth0",
            "`services.hearth.dhcp.interface`",
        ),
    ] {
        machine.hearth(command).expect_failure()?.expect_text(&[advice])?;
    }
    Ok(())
}

fn check_firewall_opens_what_listens(nixos: &NixosMachine<'_>) -> Result<()> {
    let open_ports = nixos.open_ports()?;
    for protocol in ["tcp", "udp"] {
        let list_sockets = format!("--no-header --listening --numeric --{protocol}");
        let sockets = nixos.machine.run("ss").words(&list_sockets).ok()?.stdout;
        let addresses = sockets
            .lines()
            .filter_map(|line| line.split_whitespace().nth(3)?.parse::<SocketAddr>().ok());
        let listening: BTreeSet<u16> = addresses
            .filter(|address| !address.ip().is_loopback())
            .map(|address| address.port())
            .filter(|port| *port != RAFT_PORT && *port < FIRST_EPHEMERAL_PORT)
            .collect();
        let open: BTreeSet<u16> = serde_json::from_value(open_ports[protocol].clone())?;
        ensure!(listening == open, "{protocol}: open are {open:?}, but\n{sockets}");
    }
    Ok(())
}

/// Publishes an installer on `server`, and runs it on `client` with the kernel arguments of Kindling's script.
fn install_from_kindling(server: &Machine, client: &Machine, dir: &Path) -> Result<()> {
    let installer = Installer::build(dir)?;
    let publish = || server.hearth("metal publish").arg(installer.netboot()).ok();
    publish()?;
    let mut kernel_line = String::new();
    wait::until_ok("Kindling serves the installer", 60, || {
        let url = format!("http://{}:8446/boot/52-54-00-90-00-02", server.address);
        let script = client
            .run("curl")
            .words("--silent --fail --noproxy *")
            .arg(url)
            .ok()?
            .stdout;
        let line = script.lines().find(|line| line.starts_with("kernel "));
        line.context("no installer")?.clone_into(&mut kernel_line);
        Ok(())
    })?;
    let command_line = format!("{kernel_line} hearth.wipe=node02");
    let check_refuses = |message| installer.check_refuses(client.run("bash"), node02(&command_line), message);

    let cache = server.data().join("metal/cache");
    let (narinfo, archive) = dependency_files(&cache)?;
    let intact = fs::read(&archive)?;
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    for damaged in [&flipped[..], &intact[..intact.len() / 2], &[]] {
        fs::write(&archive, damaged)?;
        check_refuses("are damaged or missing")?;
    }
    fs::remove_file(&archive)?;
    check_refuses("are damaged or missing")?;

    // The cache describes other contents under the same name, or none.
    let description = fs::read_to_string(&narinfo)?;
    let hash_line = description.lines().find(|line| line.starts_with("NarHash: "));
    let other_hash = format!("NarHash: sha256:{}", "0".repeat(52));
    fs::write(
        &narinfo,
        description.replace(hash_line.context("no hash")?, &other_hash),
    )?;
    check_refuses("lacks the system that this installer was built for")?;
    fs::remove_file(&narinfo)?;
    check_refuses("lacks the system that this installer was built for")?;

    // Publishing again repairs the cache, and deletes the files of earlier systems.
    let outdated = cache.join("nar/outdated.nar.zst");
    fs::write(&outdated, "")?;
    publish()?;
    ensure!(!outdated.exists());
    installer.check_installs(client.run("bash"), node02(&command_line))?;

    // Without Kindling's script, the cache is found beside the one that DHCP has named.
    let by_dhcp = format!(
        "hearth.script=http://{}:8446/netboot.ipxe hearth.wipe=node02",
        server.address
    );
    installer.check_installs(client.run("bash"), node02(&by_dhcp))
}
