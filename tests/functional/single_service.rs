//! Starts a DNS-only node with `hearth up --only dns`, and reconfigures it with `hearth config` while it
//! runs.
//!
//! The node runs Chainfire (the store), Aegis (the identity service) and FlashDNS.
//!
//! Covers: flashdns-server, flashdns-nameserver, flashdns-core, flashdns-client, flashdns-ecdsa, flashdns-xdp,
//! hearth-bpf, hearth-node, hearth::dns, hearth::config

mod dns_addresses;
mod dns_import;
mod dns_proxy;
mod dns_server_import;
mod dns_typed;
mod dns_xdp;

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, wait};

const ZONE: &str = "default.hearth.internal";
const DEFAULT_DNS_PORT: u16 = 5300;

#[test]
fn a_dns_only_node_serves_a_zone_and_is_reconfigured_live() -> Result<()> {
    Platform::scenario(
        &[
            Requirement::Program("dig", "bind9-dnsutils"),
            Requirement::Program("named", "bind9"),
            Requirement::Program("dnsdist", "dnsdist"),
        ],
        |platform| {
            // The node has only the services for DNS, and its output says nothing about VMs.
            let summary = platform.up_command("--only dns --name ns1").ok()?;
            summary.expect_text(&["127.0.0.1:5300", "hearth dns zone list"])?;
            ensure!(!summary.stdout.contains("virtual machines"), "{summary}");
            ensure!(services(platform)? == ["chainfire-1", "aegis", "flashdns"]);
            let doctor = platform.hearth("doctor").run()?;
            ensure!(doctor.stdout.contains("ports"), "{doctor}");
            ensure!(!doctor.stdout.contains("kvm"), "{doctor}");

            // Add the record `www`. Later steps resolve it to see that the zone is served.
            let exported = platform.hearth(&format!("dns export {ZONE}")).ok()?.stdout;
            let zone = format!("{exported}\nwww.{ZONE}. 60 IN A 192.0.2.7\n");
            platform
                .hearth(&format!("dns import {ZONE} -"))
                .stdin(zone)
                .ok()?;
            wait_until_www_resolves(DEFAULT_DNS_PORT)?;
            check_invalid_changes(platform).context("invalid changes")?;
            dns_import::check_zone_import(platform).context("importing a zone")?;
            dns_proxy::check_access_rules_use_client_address(platform).context("behind dnsdist")?;
            dns_typed::check_input_is_converted_or_refused(platform).context("typed input")?;

            // None of the following configuration changes may restart Aegis.
            let aegis_pid = platform.pid("aegis")?;
            check_primary_zone(platform).context("a primary zone")?;

            dns_xdp::check_status_names_the_path(platform).context("AF_XDP")?;
            check_setting_change(platform, aegis_pid)?;
            check_role_change(platform)
        },
    )
}

/// A changed setting restarts only the service that it affects.
fn check_setting_change(platform: &Platform, aegis_pid: u32) -> Result<()> {
    platform
        .hearth("config set flashdns.listen_dns 127.0.0.1:5353 --restart")
        .ok()?;
    wait_until_www_resolves(5353)?;
    ensure!(platform.pid("aegis")? == aegis_pid, "Aegis was restarted too");

    // Without `--restart`, a change waits for `config apply`.
    platform
        .hearth("config unset flashdns.listen_dns")
        .ok()?
        .expect_text(&["must be restarted", "flashdns"])?;
    platform
        .hearth("config apply")
        .ok()?
        .expect_text(&["restarting flashdns"])?;
    wait_until_www_resolves(DEFAULT_DNS_PORT)?;
    Ok(())
}

/// A role can be removed and added again without losing its data.
fn check_role_change(platform: &Platform) -> Result<()> {
    platform.hearth("config set roles identity --restart").ok()?;
    wait::until_true("FlashDNS stops", 30, || Ok(platform.pid("flashdns").is_err()))?;
    ensure!(services(platform)? == ["chainfire-1", "aegis"]);
    platform.hearth("config set roles dns --restart").ok()?;
    wait_until_www_resolves(DEFAULT_DNS_PORT)
}

/// Follows the first steps of the guide to hosting zones.
fn check_primary_zone(platform: &Platform) -> Result<()> {
    for command in [
        "dns zone create example.com --nameservers ns1.example.com,ns2.example.net",
        "dns record add example.com www A 192.0.2.1 192.0.2.2",
        "dns record delete example.com www A 192.0.2.1",
        "dns record set example.com shop CNAME www",
        "dns zone update example.com --allow-transfer 127.0.0.1 --serial 2026122501",
        "dns key create acme --project-only --names _acme-challenge.*.example.com --types TXT",
        "dns sign example.com",
        "dns denial example.com nsec3 --chain",
    ] {
        platform.hearth(command).ok()?;
    }
    let add_txt = platform
        .hearth("dns record add example.com @ TXT")
        .arg("v=spf1 -all");
    add_txt.ok()?.expect_text(&["\"v=spf1 -all\""])?;
    platform
        .hearth("dns record list example.com --type CNAME")
        .ok()?
        .expect_text(&["www.example.com."])?;

    platform
        .hearth("iam audit --action dns.key.create")
        .ok()?
        .expect_text(&["admin", "tsig-key/acme"])?;
    check_key_export(platform)?;
    platform
        .hearth("dns key show acme")
        .ok()?
        .expect_text(&["types TXT"])?;

    // The serial was set to 2026122501, and three changes have followed: the signing, the switch to NSEC3,
    // and the TXT record.
    platform
        .hearth("dns zone show example.com")
        .ok()?
        .expect_text(&["2026122504", "127.0.0.1/32"])?;
    platform
        .hearth("dns zone delete example.com")
        .expect_failure()?
        .expect_text(&["--force"])?;

    // A public address is served on the standard port.
    platform
        .hearth("config set flashdns.public_addresses 127.0.0.1 --restart")
        .ok()?;
    wait::until_ok("the zone is served on port 53", 30, || {
        let dig = Cmd::new("dig").words("+short +time=1 @127.0.0.1 shop.example.com");
        dig.ok()?.expect_text(&["192.0.2.2"]).map(drop)
    })?;
    platform
        .hearth("dns zone delete example.com --force")
        .ok()
        .map(drop)
}

/// Checks the DNSSEC keys of the newly signed zone `example.com`.
fn check_key_export(platform: &Platform) -> Result<()> {
    use std::os::unix::fs::PermissionsExt as _;

    platform
        .hearth("dns algorithm example.com")
        .ok()?
        .expect_text(&["ecdsap256sha256"])?;
    // The algorithm cannot change before the parent zone's DS record is confirmed.
    platform
        .hearth("dns algorithm example.com ED25519")
        .expect_failure()?
        .expect_text(&["confirm the DS"])?;

    // The files have BIND's names, in which 013 is the algorithm's number.
    let directory = platform.sandbox().path().join("keys");
    platform
        .hearth("dns export-keys example.com")
        .arg(&directory)
        .ok()?
        .expect_text(&["Kexample.com.+013+"])?;

    // There are two private keys, and only their owner can read them.
    let mut private_key_modes = Vec::new();
    for file in fs::read_dir(directory)? {
        let file = file?;
        let is_private_key = file
            .path()
            .extension()
            .is_some_and(|extension| extension == "private");
        if is_private_key {
            private_key_modes.push(file.metadata()?.permissions().mode() & 0o777);
        }
    }
    ensure!(private_key_modes == [0o600; 2], "{private_key_modes:?}");
    Ok(())
}

/// Checks that each invalid change is refused and leaves the node's spec, `node.toml`, as it was.
fn check_invalid_changes(platform: &Platform) -> Result<()> {
    let spec = || fs::read(platform.data().join("conf/node.toml"));
    let before = spec()?;
    for (command, reason) in [
        ("config set flashdns.udp_thraeds 2", "unknown field `udp_thraeds`"),
        (
            "config set aegis.audit_keep_days 7 flashdns.udp_threads many",
            "udp_threads",
        ),
        ("config set domain other.internal", "cannot be changed"),
        ("config set roles compute", "needs a control plane"),
        ("config unset flashdns.udp_threads", "is not set"),
        ("up --only store", "config set roles store"),
    ] {
        platform
            .hearth(command)
            .expect_failure()?
            .expect_text(&[reason])?;
        ensure!(spec()? == before, "`{command}` changed the spec");
    }
    platform.hearth("config validate").ok().map(drop)
}

fn services(platform: &Platform) -> Result<Vec<String>> {
    let status = platform.json("status")?;
    let rows = status.as_array().into_iter().flatten();
    Ok(rows
        .filter_map(|row| row["name"].as_str())
        .map(str::to_owned)
        .collect())
}

fn wait_until_www_resolves(port: u16) -> Result<()> {
    wait::until_ok("the record resolves", 30, || {
        let dig = Cmd::new("dig").words(&format!("+short +time=1 @127.0.0.1 -p {port} www.{ZONE}"));
        dig.ok()?.expect_text(&["192.0.2.7"]).map(drop)
    })
}
