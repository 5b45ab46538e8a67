//! Tests provider features that need a running guest: waiting for the guest and its DHCP lease, cloning a
//! catalog image, and shutting down before a detach.
//!
//! Covers: sdk/, terraform/

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::Result;
use hearth_tests::{Cmd, Platform, Requirement, wait};
use serde_json::json;

use super::tofu::{self, Tofu};
use super::{check_actions, check_cli_values_in, read_configuration};

/// A server process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a mirror of the image catalog, which serves the test image `tiny` under Ubuntu's file name, and a
/// DHCP server on the bridge `lan0`.
fn start_servers(platform: &Platform) -> Result<[Server; 2]> {
    const FILE: &str = "ubuntu-24.04-server-cloudimg-amd64.img";
    let start = |command: Cmd| command.into_command().stdin(Stdio::null()).spawn().map(Server);

    let root = platform.sandbox().path().join("mirror");
    let release = root.join("releases/noble/release");
    fs::create_dir_all(&release)?;
    fs::copy(platform.image(), release.join(FILE))?;
    fs::write(
        release.join("SHA256SUMS"),
        Cmd::new("sha256sum").arg(FILE).dir(&release).ok()?.stdout,
    )?;
    let image_mirror = start(
        Cmd::new("busybox")
            .words("httpd -f -p 127.0.0.1:8000 -h")
            .arg(root),
    )?;
    wait::until("the mirror listens", 30, || {
        Ok(std::net::TcpStream::connect("127.0.0.1:8000").ok())
    })?;

    // The DHCP server listens on `router`, a veth device whose other end is in the bridge. It has a single
    // address to lease.
    for words in [
        "link add lan0 up type bridge",
        "link add router type veth peer name uplink",
        "link set uplink master lan0 up",
        "link set router up",
        "address add 198.51.100.1/24 dev router",
    ] {
        Cmd::new("ip").words(words).ok()?;
    }
    let dhcp = Cmd::new("dnsmasq")
        .words("--no-daemon --conf-file=/dev/null --port=0 --interface=router --bind-interfaces --no-ping")
        .words("--leasefile-ro --dhcp-range=198.51.100.50,198.51.100.50,1h");
    Ok([image_mirror, start(dhcp)?])
}

#[test]
fn opentofu_waits_for_guests_and_shuts_them_down() -> Result<()> {
    if test_env::requires_full("running guests with OpenTofu") {
        return Ok(());
    }
    if !Path::new("/proc/sys/net/bridge").exists() {
        test_env::unsupported("bridged networks need the kernel module br_netfilter");
        return Ok(());
    }
    let Some(provider_mirror) = tofu::install()? else {
        return Ok(());
    };
    let needs = [
        Requirement::Program("busybox", "busybox-static"),
        Requirement::Program("dnsmasq", "dnsmasq-base"),
    ];
    Platform::scenario(&needs, |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let _servers = start_servers(platform)?;
        let tofu = Tofu::init(
            platform,
            &provider_mirror,
            "guests",
            &[("main.tf", &read_configuration("guests/main.tf")?)],
        )?;

        // `printer` is on the LAN, and its DNS record needs the address that it gets by DHCP. `db` is a clone
        // of a VM with the catalog image, and must be ready for commands as soon as the apply has ended.
        tofu.converge()?;
        let checks = [
            (
                "dns record list office.example printer",
                "/0/data",
                json!("198.51.100.50"),
            ),
            ("vm show printer", "/volumes", json!(["printer-disk2"])),
            ("vm show db", "/memory_bytes", json!(192 << 20)),
        ];
        check_cli_values_in(platform, "default", &checks)?;
        platform.hearth("vm exec db -- true").ok()?;

        // Replacing the running VM moves its volumes, floating IP and port forward to the new VM, although
        // they refer to it by name.
        let attachments = "volume_attachment.data[0] volume_attachment.data[1]";
        tofu.command("taint hearth_vm.db").ok()?;
        check_actions(&tofu.converge()?, &[("replace", "vm.db")])?;
        let checks = [
            ("volume show data0", "/vm", json!("db")),
            ("volume show data1", "/vm", json!("db")),
            ("floating-ip show db", "/vm", json!("db")),
            ("floating-ip show ports", "/forwards/0/vm", json!("db")),
        ];
        check_cli_values_in(platform, "default", &checks)?;

        // A paused guest cannot release a disk, so the provider has to shut it down to detach the volumes.
        platform.hearth("vm pause db --wait").ok()?;
        tofu.write("terraform.tfvars", "attached = 0")?;
        check_actions(&tofu.converge()?, &[("delete", attachments)])?;
        tofu.command("destroy -auto-approve").ok().map(drop)
    })
}
