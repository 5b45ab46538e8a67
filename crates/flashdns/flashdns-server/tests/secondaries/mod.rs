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

use crate::common::{WAIT_TIMEOUT, dig, free_port, skip};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    Nsd,
    Knot,
    Bind,
}

impl ServerKind {
    pub const ALL: [Self; 3] = [Self::Nsd, Self::Knot, Self::Bind];

    /// Returns the package name, which also names the server's TSIG key and directory.
    pub fn name(self) -> &'static str {
        match self {
            Self::Nsd => "nsd",
            Self::Knot => "knot",
            Self::Bind => "bind9",
        }
    }

    fn program(self) -> &'static str {
        match self {
            Self::Nsd => "/usr/sbin/nsd",
            Self::Knot => "/usr/sbin/knotd",
            Self::Bind => "/usr/sbin/named",
        }
    }

    /// Creates this server's directory under `parent`.
    pub fn create_dir(self, parent: &Path) -> PathBuf {
        let dir = parent.join(self.name());
        // Knot does not create its database directory. Without it Knot has no journal, and can only do full
        // transfers.
        std::fs::create_dir_all(dir.join("db")).unwrap();
        dir
    }

    /// Returns whether the server is installed, and reports a skip if it is not.
    pub fn is_installed(self) -> bool {
        let package = self.name();
        let exists = Path::new(self.program()).is_file();
        if !exists {
            skip(&format!("{package} is not installed (apt install {package})"));
        }
        exists
    }
}

/// The primary from which a secondary transfers its zones.
pub struct PrimaryConfig<'a> {
    pub address: SocketAddr,
    /// The name of the TSIG key that signs the transfers.
    pub key: &'a str,
    pub secret: &'a str,
    pub zones: &'a [&'a str],
    /// A catalog zone whose members the secondary also transfers.
    pub catalog: Option<&'a str>,
}

/// A running NSD, Knot or BIND process, which is killed on drop.
pub struct PeerServer {
    pub kind: ServerKind,
    pub address: SocketAddr,
    child: Child,
    log: PathBuf,
}

impl Drop for PeerServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

impl PeerServer {
    /// Starts a server as a secondary of `primary`.
    pub fn start(kind: ServerKind, address: SocketAddr, dir: &Path, primary: &PrimaryConfig<'_>) -> Self {
        let dir = kind.create_dir(dir);
        let config = match kind {
            ServerKind::Nsd => nsd_config(&dir, address, primary),
            ServerKind::Knot => knot_config(&dir, address, primary),
            ServerKind::Bind => bind_config(&dir, address, primary),
        };
        Self::start_with_config(kind, address, &dir, config)
    }

    /// Starts a server with `config`. The configuration file and the log are written to `dir`.
    pub fn start_with_config(kind: ServerKind, address: SocketAddr, dir: &Path, config: String) -> Self {
        let program = kind.program();
        // Stay in the foreground, as Knot does by default. BIND also gets IPv4 only, and one worker thread.
        let arguments: &[&str] = match kind {
            ServerKind::Nsd => &["-d"],
            ServerKind::Knot => &[],
            ServerKind::Bind => &["-g", "-4", "-n", "1"],
        };
        let file = dir.join("conf");
        std::fs::write(&file, config).unwrap();
        let log = dir.join("log");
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
    pub fn wait_for_serial(&self, zone: &str, serial: &str) {
        let min_serial: u32 = serial.parse().unwrap();
        wait::until(
            &format!("{:?} has {zone} {serial}", self.kind),
            3 * WAIT_TIMEOUT,
            || {
                let answer = dig(self.address, &[zone, "SOA", "+short"]).text;
                // The serial is the third field of the SOA.
                let current = answer
                    .split(' ')
                    .nth(2)
                    .and_then(|serial| serial.parse::<u32>().ok());
                wait::require(current.is_some_and(|current| current >= min_serial), || {
                    format!("`{answer}`\n{}", self.log())
                })
            },
        );
    }
}

/// Transfers a zone by AXFR, and returns its records in lower case and sorted. `extra_args` holds extra arguments
/// for `dig`.
pub fn records(server: SocketAddr, zone: &str, extra_args: &[&str]) -> Vec<String> {
    let mut args = vec![zone, "AXFR", "+onesoa", "+noall", "+answer"];
    args.extend(extra_args);
    let text = dig(server, &args).text;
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

fn nsd_config(dir: &Path, address: SocketAddr, primary: &PrimaryConfig<'_>) -> String {
    let dir = dir.display();
    let ip = address.ip();
    let port = address.port();
    let primary_port = primary.address.port();
    let key = primary.key;
    let secret = primary.secret;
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
 xfrd-reload-timeout: 0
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
    // A zone's name ends with a dot, so its file is `NAME.zone`.
    for zone in primary.zones {
        write!(
            config,
            r#"zone:
 name: "{zone}"
 zonefile: "{zone}zone"
 request-xfr: 127.0.0.1@{primary_port} "{key}"
 allow-notify: 127.0.0.1 NOKEY
 provide-xfr: 127.0.0.1 NOKEY
"#
        )
        .unwrap();
    }
    config
}

fn knot_config(dir: &Path, address: SocketAddr, primary: &PrimaryConfig<'_>) -> String {
    let dir = dir.display();
    let ip = address.ip();
    let port = address.port();
    let primary_port = primary.address.port();
    let key = primary.key;
    let secret = primary.secret;
    // The template `member` applies to the zones that a catalog lists.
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
  - id: primary
    address: 127.0.0.1@{primary_port}
    key: {key}
acl:
  - id: notify
    address: 127.0.0.1
    action: notify
  - id: transfer
    address: 127.0.0.1
    action: transfer
template:
  - id: default
    storage: {dir}
    zonefile-sync: -1
    semantic-checks: off
  - id: member
    storage: {dir}
    zonefile-sync: -1
    semantic-checks: off
    master: primary
    acl: [notify, transfer]
zone:
"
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

fn bind_config(dir: &Path, address: SocketAddr, primary: &PrimaryConfig<'_>) -> String {
    let dir = dir.display();
    let ip = address.ip();
    let port = address.port();
    let primary_port = primary.address.port();
    let key = primary.key;
    let secret = primary.secret;
    let source = format!("{{ 127.0.0.1 port {primary_port} key \"{key}\"; }}");
    let catalogs = primary.catalog.map_or_else(String::new, |catalog| {
        format!(
            "catalog-zones {{ zone \"{catalog}\" default-primaries {source} in-memory yes min-update-interval 1; }};"
        )
    });
    let mut config = format!(
        "options {{ \
             {catalogs} \
             directory \"{dir}\"; \
             listen-on port {port} {{ {ip}; }}; listen-on-v6 {{ none; }}; \
             pid-file none; session-keyfile none; \
             recursion no; notify no; dnssec-validation no; empty-zones-enable no; \
             allow-transfer {{ 127.0.0.1; }}; \
             zone-statistics none; serial-query-rate 100; \
         }};\n\
         controls {{ }};\n\
         key \"{key}\" {{ algorithm hmac-sha256; secret \"{secret}\"; }};\n"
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
