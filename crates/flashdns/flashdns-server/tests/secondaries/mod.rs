//! Runs NSD, Knot or BIND on loopback, with all its state in one directory. This module configures them as
//! secondaries of FlashDNS; `primaries` configures them as primaries.
#![allow(
    unreachable_pub,
    dead_code,
    reason = "a module of helpers, of which each test uses a part"
)]

use std::{
    fmt::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use test_env::wait;

use crate::common::{PATIENCE, dig, free_port, skip};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Nsd,
    Knot,
    Bind,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Nsd, Self::Knot, Self::Bind];

    /// Returns the package name, which also names the server's TSIG key and directory.
    pub fn name(self) -> &'static str {
        self.package().0
    }

    /// Returns the Debian package and the path of the program.
    fn package(self) -> (&'static str, &'static str) {
        match self {
            Self::Nsd => ("nsd", "/usr/sbin/nsd"),
            Self::Knot => ("knot", "/usr/sbin/knotd"),
            Self::Bind => ("bind9", "/usr/sbin/named"),
        }
    }

    /// Creates this server's directory under `all`.
    pub fn folder(self, all: &Path) -> PathBuf {
        let folder = all.join(self.name());
        // Knot does not create its database directory. Without it Knot has no journal, and can only do full
        // transfers.
        std::fs::create_dir_all(folder.join("db")).unwrap();
        folder
    }

    /// Returns whether the server is installed, and reports a skip if it is not.
    pub fn is_installed(self) -> bool {
        let (package, program) = self.package();
        let is = Path::new(program).is_file();
        if !is {
            skip(&format!("{package} is not installed (apt install {package})"));
        }
        is
    }
}

/// The primary from which a secondary transfers its zones.
pub struct Primary<'a> {
    pub address: SocketAddr,
    pub key: &'a str,
    pub secret: &'a str,
    pub zones: &'a [&'a str],
    /// A catalog zone whose members the secondary also transfers.
    pub catalog: Option<&'a str>,
}

/// A running NSD, Knot or BIND process, which is killed on drop.
pub struct Secondary {
    pub kind: Kind,
    pub address: SocketAddr,
    child: Child,
    log: PathBuf,
}

impl Drop for Secondary {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

impl Secondary {
    /// Starts a server as a secondary of `primary`.
    pub fn start(kind: Kind, address: SocketAddr, folder: &Path, primary: &Primary<'_>) -> Self {
        let folder = kind.folder(folder);
        let config = match kind {
            Kind::Nsd => nsd(&folder, address, primary),
            Kind::Knot => knot(&folder, address, primary),
            Kind::Bind => bind(&folder, address, primary),
        };
        Self::with(kind, address, &folder, config)
    }

    /// Starts a server with `config`. The configuration file and the log are written to `folder`.
    pub fn with(kind: Kind, address: SocketAddr, folder: &Path, config: String) -> Self {
        let (_, program) = kind.package();
        let arguments: &[&str] = match kind {
            Kind::Nsd => &["-d"],
            Kind::Knot => &[],
            Kind::Bind => &["-g", "-4", "-n", "1"],
        };
        let file = folder.join("conf");
        std::fs::write(&file, config).unwrap();
        let log = folder.join("log");
        let output = std::fs::File::create(&log).unwrap();
        let child = Command::new(program)
            .args(arguments)
            .arg("-c")
            .arg(&file)
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .spawn()
            .unwrap();
        Self {
            kind,
            address,
            child,
            log,
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the server has `zone` at `serial` or later.
    pub fn wait_for(&self, zone: &str, serial: &str) {
        let wanted: u32 = serial.parse().unwrap();
        wait::until(
            &format!("{:?} has {zone} {serial}", self.kind),
            3 * PATIENCE,
            || {
                let answer = dig(self.address, &[zone, "SOA", "+short"]).text;
                let has = answer
                    .split(' ')
                    .nth(2)
                    .and_then(|serial| serial.parse::<u32>().ok());
                wait::require(has.is_some_and(|has| has >= wanted), || {
                    format!("`{answer}`\n{}", self.log())
                })
            },
        );
    }
}

/// Transfers a zone by AXFR, and returns its records in lower case and sorted. `more` holds extra arguments
/// for `dig`.
pub fn records(server: SocketAddr, zone: &str, more: &[&str]) -> Vec<String> {
    let mut words = vec![zone, "AXFR", "+onesoa", "+noall", "+answer"];
    words.extend(more);
    let text = dig(server, &words).text;
    let lines = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(';'));
    let mut lines: Vec<String> = lines
        .map(|line| {
            line.split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .to_lowercase()
        })
        .collect();
    lines.sort();
    lines
}

fn nsd(folder: &Path, address: SocketAddr, primary: &Primary<'_>) -> String {
    let folder = folder.display();
    let mut config = format!(
        "server:\n ip-address: {}@{}\n username: \"\"\n chroot: \"\"\n zonesdir: \"{folder}\"\n database: \"\"\n \
         pidfile: \"{folder}/nsd.pid\"\n xfrdfile: \"{folder}/xfrd.state\"\n zonelistfile: \"{folder}/zone.list\"\n \
         xfrdir: \"{folder}\"\n xfrd-reload-timeout: 0\n server-count: 1\n rrl-ratelimit: 0\n verbosity: 2\n\
         remote-control:\n control-enable: no\n\
         key:\n name: \"{}\"\n algorithm: hmac-sha256\n secret: \"{}\"\n",
        address.ip(),
        address.port(),
        primary.key,
        primary.secret
    );
    for zone in primary.zones {
        write!(
            config,
            "zone:\n name: \"{zone}\"\n zonefile: \"{zone}zone\"\n request-xfr: 127.0.0.1@{} \"{}\"\n \
             allow-notify: 127.0.0.1 NOKEY\n provide-xfr: 127.0.0.1 NOKEY\n",
            primary.address.port(),
            primary.key
        )
        .unwrap();
    }
    config
}

fn knot(folder: &Path, address: SocketAddr, primary: &Primary<'_>) -> String {
    let folder = folder.display();
    let mut config = format!(
        "server:\n  listen: {}@{}\n  rundir: {folder}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
         database:\n  storage: {folder}/db\nlog:\n  - target: stderr\n    any: info\n\
         key:\n  - id: {}\n    algorithm: hmac-sha256\n    secret: {}\n\
         remote:\n  - id: primary\n    address: 127.0.0.1@{}\n    key: {}\n\
         acl:\n  - id: notify\n    address: 127.0.0.1\n    action: notify\n  - id: transfer\n    address: 127.0.0.1\n    \
         action: transfer\n\
         template:\n  - id: default\n    storage: {folder}\n    zonefile-sync: -1\n    semantic-checks: off\n\
         \x20 - id: member\n    storage: {folder}\n    zonefile-sync: -1\n    semantic-checks: off\n    \
         master: primary\n    acl: [notify, transfer]\nzone:\n",
        address.ip(),
        address.port(),
        primary.key,
        primary.secret,
        primary.address.port(),
        primary.key,
    );
    for zone in primary.zones {
        writeln!(
            config,
            "  - domain: {zone}\n    master: primary\n    acl: [notify, transfer]"
        )
        .unwrap();
    }
    if let Some(catalog) = primary.catalog {
        writeln!(
            config,
            "  - domain: {catalog}\n    master: primary\n    acl: [notify, transfer]\n    \
             catalog-role: interpret\n    catalog-template: member"
        )
        .unwrap();
    }
    config
}

fn bind(folder: &Path, address: SocketAddr, primary: &Primary<'_>) -> String {
    let source = format!(
        "{{ 127.0.0.1 port {} key \"{}\"; }}",
        primary.address.port(),
        primary.key
    );
    let catalogs = primary.catalog.map_or_else(String::new, |catalog| {
        format!(
            "catalog-zones {{ zone \"{catalog}\" default-primaries {source} in-memory yes min-update-interval 1; }};"
        )
    });
    let mut config = format!(
        "options {{ {catalogs} directory \"{}\"; listen-on port {} {{ {}; }}; listen-on-v6 {{ none; }}; pid-file none; \
         session-keyfile none; recursion no; notify no; dnssec-validation no; empty-zones-enable no; \
         allow-transfer {{ 127.0.0.1; }}; zone-statistics none; serial-query-rate 100; }};\ncontrols {{ }};\n\
         key \"{}\" {{ algorithm hmac-sha256; secret \"{}\"; }};\n",
        folder.display(),
        address.port(),
        address.ip(),
        primary.key,
        primary.secret
    );
    for zone in primary.zones.iter().copied().chain(primary.catalog) {
        writeln!(
            config,
            "zone \"{zone}\" {{ type secondary; file \"{zone}zone\"; primaries {source}; }};"
        )
        .unwrap();
    }
    config
}
