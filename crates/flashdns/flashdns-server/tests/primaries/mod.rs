//! Runs NSD, Knot or BIND as the primary of a FlashDNS server.
#![allow(
    unreachable_pub,
    dead_code,
    reason = "a module of helpers, of which each test uses a part"
)]

use std::{
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::secondaries::{PeerServer, ServerKind};

/// A third-party primary server, with the TSIG key that it shares with its only secondary.
pub struct Primary {
    pub server: PeerServer,
    dir: PathBuf,
    /// The key in the format of `dig -y`.
    key: String,
    /// The serial of the first zone. It is tracked only for NSD, whose zone file is rewritten.
    serial: u32,
}

/// Returns a zone file. `timers` holds the SOA's refresh, retry and expire values.
fn zone_file(serial: u32, timers: &str, records: &str) -> String {
    format!("$TTL 3600\n@ SOA ns hostmaster {serial} {timers} 5\n@ NS ns\nns A 192.0.2.53\n{records}")
}

/// The SOA's refresh, retry and expire values for each of the two [`zones`], in seconds.
const SOA_TIMERS: [&str; 2] = ["3600 3600 604800", "1 1 2"];

impl Primary {
    /// Starts a server with the two [`zones`]. It notifies `secondary`, and accepts transfer requests that
    /// are signed with the TSIG key named `key`.
    pub fn start(kind: ServerKind, dir: &Path, secondary: SocketAddr, key: &str, secret: &str) -> Self {
        let dir = kind.create_dir(dir);
        let address = crate::secondaries::free_address();
        let zones = zones(kind);
        // Six strings of 250 bytes make a TXT record that does not fit into a datagram.
        let long = format!("\"{}\" ", "x".repeat(250)).repeat(6);
        let records = format!(
            "www A 192.0.2.1\n*.w MX 10 Mail\nsub NS ns.sub\nns.sub A 192.0.2.54\ntext TXT \"a b\"\nlong TXT {long}\n"
        );
        for (zone, timers) in zones.iter().zip(SOA_TIMERS) {
            // The zone's name ends with a dot, so this gives `NAME.zone`.
            std::fs::write(dir.join(format!("{zone}zone")), zone_file(1, timers, &records)).unwrap();
        }
        let config = match kind {
            ServerKind::Nsd => nsd_config(&dir, address, secondary, key, secret, &zones),
            ServerKind::Knot => knot_config(&dir, address, secondary, key, secret, &zones),
            ServerKind::Bind => bind_config(&dir, address, secondary, key, secret, &zones),
        };
        Self {
            server: PeerServer::start_with_config(kind, address, &dir, config),
            dir,
            key: format!("hmac-sha256:{key}:{secret}"),
            serial: 1,
        }
    }

    /// Returns the key in the format of `dig -y`.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Replaces the address of `www` in the first zone.
    pub fn set_www_address(&mut self, address: &str) {
        let zone = &zones(self.server.kind)[0];
        if self.server.kind == ServerKind::Nsd {
            // NSD has no dynamic updates. Replace its zone file, and make it reload the file.
            self.serial += 1;
            let records = format!("www A {address}\n");
            let text = zone_file(self.serial, SOA_TIMERS[0], &records);
            std::fs::write(self.dir.join(format!("{zone}zone")), text).unwrap();
            let pid = self.server.pid().to_string();
            assert!(
                Command::new("kill")
                    .args(["-HUP", &pid])
                    .status()
                    .unwrap()
                    .success()
            );
            return;
        }
        let server = self.server.address;
        let lines = format!(
            "server {} {}\nzone {zone}\nupdate delete www.{zone} A\nupdate add www.{zone} 60 A {address}\nsend\n",
            server.ip(),
            server.port()
        );
        let mut child = Command::new("nsupdate")
            .args(["-t", "20", "-y", &self.key])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        assert!(child.wait().unwrap().success(), "{}", self.server.log());
    }
}

/// The catalog zone that Knot generates for its zones.
pub const KNOT_CATALOG: &str = "catalog.knot.";

/// Returns the names of a primary's two zones: one that the tests change, and one that expires quickly on
/// secondaries.
pub fn zones(kind: ServerKind) -> [String; 2] {
    [
        format!("{}.example.", kind.name()),
        format!("brief.{}.", kind.name()),
    ]
}

fn nsd_config(
    dir: &Path,
    address: SocketAddr,
    secondary: SocketAddr,
    key: &str,
    secret: &str,
    zones: &[String],
) -> String {
    let dir = dir.display();
    let ip = address.ip();
    let port = address.port();
    let secondary_port = secondary.port();
    let mut config = format!(
        r#"server:
 ip-address: {ip}@{port}
 username: ""
 chroot: ""
 zonesdir: "{dir}"
 database: ""
 pidfile: "{dir}/nsd.pid"
 xfrdfile: "{dir}/xfrd.state"
 zonelistfile: "{dir}/zone.list"
 xfrdir: "{dir}"
 server-count: 1
 rrl-ratelimit: 0
 verbosity: 2
remote-control:
 control-enable: no
key:
 name: "{key}"
 algorithm: hmac-sha256
 secret: "{secret}"
"#
    );
    for zone in zones {
        config += &format!(
            r#"zone:
 name: "{zone}"
 zonefile: "{zone}zone"
 notify: 127.0.0.1@{secondary_port} {key}
 provide-xfr: 127.0.0.1 {key}
"#
        );
    }
    config
}

fn knot_config(
    dir: &Path,
    address: SocketAddr,
    secondary: SocketAddr,
    key: &str,
    secret: &str,
    zones: &[String],
) -> String {
    let dir = dir.display();
    let ip = address.ip();
    let port = address.port();
    let secondary_port = secondary.port();
    let mut config = format!(
        "server:
  listen: {ip}@{port}
  rundir: {dir}
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
database:
  storage: {dir}/db
log:
  - target: stderr
    any: info
key:
  - id: {key}
    algorithm: hmac-sha256
    secret: {secret}
remote:
  - id: secondary
    address: 127.0.0.1@{secondary_port}
    key: {key}
acl:
  - id: known
    key: {key}
    action: [transfer, update]
template:
  - id: default
    storage: {dir}
    zonefile-sync: -1
    semantic-checks: off
    notify: secondary
    acl: known
zone:
"
    );
    for zone in zones {
        config += &format!(
            "  - domain: {zone}\n    file: {zone}zone\n    catalog-role: member\n    catalog-zone: {KNOT_CATALOG}\n"
        );
    }
    config += &format!("  - domain: {KNOT_CATALOG}\n    catalog-role: generate\n");
    config
}

fn bind_config(
    dir: &Path,
    address: SocketAddr,
    secondary: SocketAddr,
    key: &str,
    secret: &str,
    zones: &[String],
) -> String {
    let dir = dir.display();
    let ip = address.ip();
    let port = address.port();
    let secondary_port = secondary.port();
    let mut config = format!(
        "key \"{key}\" {{ algorithm hmac-sha256; secret \"{secret}\"; }};\n\
         controls {{ }};\n\
         options {{ \
             directory \"{dir}\"; \
             listen-on port {port} {{ {ip}; }}; listen-on-v6 {{ none; }}; \
             pid-file none; session-keyfile none; \
             recursion no; dnssec-validation no; empty-zones-enable no; zone-statistics none; \
             notify explicit; notify-delay 0; \
             also-notify {{ 127.0.0.1 port {secondary_port} key \"{key}\"; }}; \
             allow-transfer {{ key \"{key}\"; }}; \
         }};\n"
    );
    for zone in zones {
        config += &format!(
            "zone \"{zone}\" {{ type primary; file \"{zone}zone\"; allow-update {{ key \"{key}\"; }}; }};\n"
        );
    }
    config
}
