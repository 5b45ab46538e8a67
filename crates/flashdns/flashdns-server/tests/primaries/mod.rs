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

use crate::secondaries::{Kind, Secondary};

/// A third-party primary server, with the TSIG key that it shares with its only secondary.
pub struct Primary {
    pub server: Secondary,
    folder: PathBuf,
    key: String,
    serial: u32,
}

/// Returns a zone file. `times` holds the SOA's refresh, retry and expire values.
fn file(serial: u32, times: &str, records: &str) -> String {
    format!("$TTL 3600\n@ SOA ns hostmaster {serial} {times} 5\n@ NS ns\nns A 192.0.2.53\n{records}")
}

/// The SOA's refresh, retry and expire values for each of the two [`zones`].
const TIMES: [&str; 2] = ["3600 3600 604800", "1 1 2"];

impl Primary {
    /// Starts a server with the two [`zones`].
    pub fn start(kind: Kind, folder: &Path, secondary: SocketAddr, key: &str, secret: &str) -> Self {
        let folder = kind.folder(folder);
        let address = crate::secondaries::address();
        let zones = zones(kind);
        let long = format!("\"{}\" ", "x".repeat(250)).repeat(6);
        let records = format!(
            "www A 192.0.2.1\n*.w MX 10 Mail\nsub NS ns.sub\nns.sub A 192.0.2.54\ntext TXT \"a b\"\nlong TXT {long}\n"
        );
        for (zone, times) in zones.iter().zip(TIMES) {
            std::fs::write(folder.join(format!("{zone}zone")), file(1, times, &records)).unwrap();
        }
        let config = match kind {
            Kind::Nsd => nsd(&folder, address, secondary, (key, secret), &zones),
            Kind::Knot => knot(&folder, address, secondary, (key, secret), &zones),
            Kind::Bind => bind(&folder, address, secondary, (key, secret), &zones),
        };
        Self {
            server: Secondary::with(kind, address, &folder, config),
            folder,
            key: format!("hmac-sha256:{key}:{secret}"),
            serial: 1,
        }
    }

    /// Returns the key in the format of `dig -y`.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Replaces the address of `www` in the first zone.
    pub fn change(&mut self, address: &str) {
        let zone = &zones(self.server.kind)[0];
        if self.server.kind == Kind::Nsd {
            self.serial += 1;
            let records = format!("www A {address}\n");
            let text = file(self.serial, TIMES[0], &records);
            std::fs::write(self.folder.join(format!("{zone}zone")), text).unwrap();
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
pub fn zones(kind: Kind) -> [String; 2] {
    [
        format!("{}.example.", kind.name()),
        format!("brief.{}.", kind.name()),
    ]
}

fn nsd(
    folder: &Path,
    address: SocketAddr,
    secondary: SocketAddr,
    (key, secret): (&str, &str),
    zones: &[String],
) -> String {
    let folder = folder.display();
    let mut config = format!(
        "server:\n ip-address: {}@{}\n username: \"\"\n chroot: \"\"\n zonesdir: \"{folder}\"\n database: \"\"\n \
         pidfile: \"{folder}/nsd.pid\"\n xfrdfile: \"{folder}/xfrd.state\"\n zonelistfile: \"{folder}/zone.list\"\n \
         xfrdir: \"{folder}\"\n server-count: 1\n rrl-ratelimit: 0\n verbosity: 2\n\
         remote-control:\n control-enable: no\nkey:\n name: \"{key}\"\n algorithm: hmac-sha256\n secret: \"{secret}\"\n",
        address.ip(),
        address.port(),
    );
    for zone in zones {
        config += &format!(
            "zone:\n name: \"{zone}\"\n zonefile: \"{zone}zone\"\n notify: 127.0.0.1@{} {key}\n \
             provide-xfr: 127.0.0.1 {key}\n",
            secondary.port()
        );
    }
    config
}

fn knot(
    folder: &Path,
    address: SocketAddr,
    secondary: SocketAddr,
    (key, secret): (&str, &str),
    zones: &[String],
) -> String {
    let folder = folder.display();
    let mut config = format!(
        "server:\n  listen: {}@{}\n  rundir: {folder}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
         database:\n  storage: {folder}/db\nlog:\n  - target: stderr\n    any: info\n\
         key:\n  - id: {key}\n    algorithm: hmac-sha256\n    secret: {secret}\n\
         remote:\n  - id: secondary\n    address: 127.0.0.1@{}\n    key: {key}\n\
         acl:\n  - id: known\n    key: {key}\n    action: [transfer, update]\n\
         template:\n  - id: default\n    storage: {folder}\n    zonefile-sync: -1\n    semantic-checks: off\n    \
         notify: secondary\n    acl: known\nzone:\n",
        address.ip(),
        address.port(),
        secondary.port(),
    );
    for zone in zones {
        config += &format!(
            "  - domain: {zone}\n    file: {zone}zone\n    catalog-role: member\n    catalog-zone: {KNOT_CATALOG}\n"
        );
    }
    config += &format!("  - domain: {KNOT_CATALOG}\n    catalog-role: generate\n");
    config
}

fn bind(
    folder: &Path,
    address: SocketAddr,
    secondary: SocketAddr,
    (key, secret): (&str, &str),
    zones: &[String],
) -> String {
    let mut config = format!(
        "key \"{key}\" {{ algorithm hmac-sha256; secret \"{secret}\"; }};\ncontrols {{ }};\n\
         options {{ directory \"{}\"; listen-on port {} {{ {}; }}; listen-on-v6 {{ none; }}; pid-file none; \
         session-keyfile none; recursion no; dnssec-validation no; empty-zones-enable no; zone-statistics none; \
         notify explicit; notify-delay 0; also-notify {{ 127.0.0.1 port {} key \"{key}\"; }}; \
         allow-transfer {{ key \"{key}\"; }}; }};\n",
        folder.display(),
        address.port(),
        address.ip(),
        secondary.port()
    );
    for zone in zones {
        config += &format!(
            "zone \"{zone}\" {{ type primary; file \"{zone}zone\"; allow-update {{ key \"{key}\"; }}; }};\n"
        );
    }
    config
}
