//! Compares primary zones on FlashDNS, Hearth's name server, with Knot: unsigned and signed queries, and
//! dynamic updates.
//!
//! For queries, the server has the first core and `dnsperf` the second. Updates use both cores, because an
//! update in FlashDNS also passes through the Chainfire store and the audit log. Both servers check TSIG,
//! sign with ECDSA P-256, and sync an update to disk before they respond.

use std::{
    fs,
    path::Path,
    process::Child,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    dnsperf_report::DnsperfReport,
    flood,
    servers::{scattered_index, versions},
    udp_paths::{SOCKETS, UdpPaths},
    veth::server_address,
};
use crate::bench::args::BenchArgs;
use crate::bench::measurement::median;
use crate::bench::procfs::{load_average, process_cpu_time};
use crate::bench::programs::Programs;

pub(super) const NAME_COUNT: usize = 100_000;
const TSIG_SECRET: &str = "YmVuY2htYXJrLWJlbmNobWFyay1iZW5jaG1hcmstMzI=";
const KNOT_PORT: u16 = 5301;
pub(super) const FLASHDNS_PORT: u16 = 5300;
pub(super) const UNSIGNED_ZONE: &str = "plain.example";
pub(super) const SIGNED_ZONE: &str = "signed.example";
/// A zone with RSA-2048 keys, which FlashDNS imports.
pub(super) const RSA_ZONE: &str = "rsa.example";
/// A rate limit for dnsperf that is too high to be reached.
const UNREACHABLE_RATE: u32 = 10_000_000;

/// A running name server.
#[derive(Clone, Copy)]
pub(super) struct Server {
    pub(super) port: u16,
    pub(super) pid: u32,
}

impl Server {
    fn is_knot(self) -> bool {
        self.port == KNOT_PORT
    }

    /// Pins all threads of the server to a list of cores.
    pub(super) fn pin(self, cores: &str) -> Result<()> {
        let taskset = Cmd::new("taskset").words(&format!("-a -c -p {cores} {}", self.pid));
        taskset.ok().map(drop)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    /// Queries for existing names, over UDP.
    Udp,
    /// The same queries over TCP.
    Tcp,
    /// Queries for missing names spread over the zone, denied with the NSEC chain.
    Denials,
    /// The same queries with compact denial, which signs each response. Knot still uses
    /// its chain.
    CompactDenials,
    /// Dynamic updates (RFC 2136).
    Updates,
}

/// The label, zone and load of each row of the table.
const ROWS: [(&str, &str, Load); 7] = [
    ("unsigned answers per CPU-second, UDP", UNSIGNED_ZONE, Load::Udp),
    ("unsigned answers per CPU-second, TCP", UNSIGNED_ZONE, Load::Tcp),
    ("signed answers per CPU-second", SIGNED_ZONE, Load::Udp),
    ("signed denials per CPU-second", SIGNED_ZONE, Load::Denials),
    (
        "signed denials per CPU-second, `compact` against Knot's chain",
        SIGNED_ZONE,
        Load::CompactDenials,
    ),
    ("updates a second, 32 clients", UNSIGNED_ZONE, Load::Updates),
    (
        "updates a second, 32 clients, signed zone",
        SIGNED_ZONE,
        Load::Updates,
    ),
];

/// A running `knotd`, which is killed on drop.
pub(super) struct KnotProcess(Child);

impl KnotProcess {
    /// Starts a server whose configuration and log are in `dir`.
    pub(super) fn start(dir: &Path, config: &str) -> Result<Self> {
        fs::create_dir_all(dir)?;
        fs::write(dir.join("knot.conf"), config)?;
        let child = std::process::Command::new("/usr/sbin/knotd")
            .arg("-c")
            .arg(dir.join("knot.conf"))
            .stderr(fs::File::create(dir.join("knot.log"))?)
            .spawn()?;
        Ok(Self(child))
    }

    pub(super) fn server(&self, port: u16) -> Server {
        Server {
            port,
            pid: self.0.id(),
        }
    }

    pub(super) fn has_exited(&mut self) -> Result<bool> {
        Ok(self.0.try_wait()?.is_some())
    }
}

impl Drop for KnotProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_knot(dir: &Path) -> Result<KnotProcess> {
    let dir_text = dir.display();
    let veth_address = server_address(SOCKETS);
    let config = format!(
        "server:\n  listen: [127.0.0.1@{KNOT_PORT}, {veth_address}@{KNOT_PORT}]\n  rundir: {dir_text}\n  \
         udp-workers: 1\n  tcp-workers: 1\n\
         policy:\n  - id: rsa\n    algorithm: rsasha256\n    ksk-size: 2048\n    zsk-size: 2048\n\
         database:\n  storage: {dir_text}/knot\nlog:\n  - target: stderr\n    any: warning\n\
         key:\n  - id: bench\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
         acl:\n  - id: bench\n    key: bench\n    action: [transfer, update]\n\
         template:\n  - id: default\n    file: {dir_text}/zone\n    zonefile-sync: -1\n    acl: bench\n\
         zone:\n  - domain: {UNSIGNED_ZONE}\n  - domain: {SIGNED_ZONE}\n    dnssec-signing: on\n"
    );
    KnotProcess::start(&dir.join("knot"), &config)
}

/// Adds [`RSA_ZONE`] to both servers, and waits until they have signed it.
fn add_rsa_zone(platform: &Platform, dir: &Path, knot: Server) -> Result<()> {
    let knot_config = dir.join("knot/knot.conf");
    let zone = format!("  - domain: {RSA_ZONE}\n    dnssec-signing: on\n    dnssec-policy: rsa\n");
    fs::write(&knot_config, fs::read_to_string(&knot_config)? + &zone)?;
    kill(Pid::from_raw(knot.pid.cast_signed()), Signal::SIGHUP)?;

    import_zone(platform, dir, RSA_ZONE)?;
    let mut sign = platform.hearth(&format!("dns sign {RSA_ZONE}"));
    for role in ["ksk", "zsk"] {
        let key = dir.join(format!("{role}.pem"));
        Cmd::new("openssl")
            .words("genpkey -algorithm RSA -out")
            .arg(&key)
            .ok()?;
        sign = sign.arg(format!("--{role}")).arg(key);
    }
    sign.ok()?;
    wait_until_signed(FLASHDNS_PORT, RSA_ZONE)?;
    wait_until_signed(knot.port, RSA_ZONE)
}

fn import_zone(platform: &Platform, dir: &Path, zone: &str) -> Result<()> {
    platform.hearth(&format!("dns zone create {zone}")).ok()?;
    let import = platform.hearth(&format!("dns import {zone}"));
    import.arg(dir.join("zone")).ok().map(drop)
}

fn dig(port: u16, args: &str) -> Cmd {
    Cmd::new("dig").words(&format!("@127.0.0.1 -p {port} +norecurse {args}"))
}

fn start_flashdns(platform: &Platform, dir: &Path) -> Result<()> {
    platform.up_command("--only dns").ok()?;
    UdpPaths::configure_flashdns(platform)?;
    for zone in [UNSIGNED_ZONE, SIGNED_ZONE] {
        import_zone(platform, dir, zone)?;
    }
    platform
        .hearth("dns key create bench --transfer --secret-stdin")
        .stdin(TSIG_SECRET)
        .ok()?;
    platform.hearth(&format!("dns sign {SIGNED_ZONE}")).ok()?;
    Ok(())
}

/// Waits until a server has finished its background work, that is, until it uses under 3 % of a core.
pub(super) fn wait_until_idle(pid: u32) -> Result<()> {
    const SAMPLE_TIME: Duration = Duration::from_millis(500);
    const IDLE_CPU_TIME: Duration = Duration::from_millis(15);
    let timeout_s = 300;
    wait::until_true("the server is idle", timeout_s, || {
        let before = process_cpu_time(pid)?;
        std::thread::sleep(SAMPLE_TIME);
        let used = process_cpu_time(pid)?.saturating_sub(before);
        Ok(used < IDLE_CPU_TIME)
    })
}

/// Generates dnsperf's input, which goes over all names three times.
///
/// Missing names and new addresses include `round`, so that no round repeats those of an earlier one.
fn dnsperf_input(zone: &str, load: Load, round: usize) -> String {
    let line = |n: usize| {
        let host = scattered_index(n, NAME_COUNT);
        let pass = n / NAME_COUNT;
        match load {
            Load::Udp | Load::Tcp => format!("h{host}.{zone} A\n"),
            Load::Denials | Load::CompactDenials => format!("h{host}x{round}.{zone} A\n"),
            Load::Updates => {
                format!("{zone}\ndelete h{host} A\nadd h{host} 300 A 10.1.{round}.{pass}\nsend\n")
            }
        }
    };
    (0..3 * NAME_COUNT).map(line).collect()
}

/// Returns dnsperf's options for a load. `-c` is the number of clients, `-q` the limit on outstanding
/// requests, `-t` the timeout in seconds, and `-b` the socket buffer in KiB.
fn dnsperf_options(zone: &str, load: Load) -> String {
    const SEND_UPDATES: &str = "-u";
    const USE_EDNS: &str = "-e";
    const REQUEST_SIGNATURES: &str = "-D";
    match load {
        Load::Updates => format!("{SEND_UPDATES} -c 32 -q 32 -y hmac-sha256:bench:{TSIG_SECRET}"),
        Load::Tcp => format!("{USE_EDNS} -t 1 -q 400 -m tcp -c 20"),
        Load::Udp | Load::Denials | Load::CompactDenials => {
            let query_flag = if zone == SIGNED_ZONE {
                REQUEST_SIGNATURES
            } else {
                USE_EDNS
            };
            format!("{query_flag} -t 1 -q 400 -b 4096")
        }
    }
}

fn expected_response_code(server: Server, load: Load) -> &'static str {
    match load {
        Load::Udp | Load::Tcp | Load::Updates => "NOERROR",
        Load::Denials => "NXDOMAIN",
        // A compact denial has the code NOERROR, but only FlashDNS sends those.
        Load::CompactDenials => {
            if server.is_knot() {
                "NXDOMAIN"
            } else {
                "NOERROR"
            }
        }
    }
}

/// Returns updates per second of wall-clock time, or queries per CPU-second of the server.
fn measure(server: Server, zone: &str, load: Load, input: &Path, seconds: u64) -> Result<f64> {
    let Server { port, pid } = server;
    let (server_cores, client_cores) = if load == Load::Updates {
        ("0,1", "0,1")
    } else {
        ("0", "1")
    };
    server.pin(server_cores)?;

    let options = dnsperf_options(zone, load);
    let dnsperf = format!("dnsperf -s 127.0.0.1 -p {port} -Q {UNREACHABLE_RATE} -l {seconds} {options}");

    let before = process_cpu_time(pid)?;
    let started_at = Instant::now();
    let report = Cmd::new("taskset")
        .words(&format!("-c {client_cores} {dnsperf}"))
        .arg("-d")
        .arg(input)
        .timeout_s(seconds + 60)
        .ok()?
        .stdout;
    let time = if load == Load::Updates {
        started_at.elapsed()
    } else {
        process_cpu_time(pid)? - before
    };
    wait_until_idle(pid)?;
    let response_code = expected_response_code(server, load);
    let responses = DnsperfReport::parse(&report)?.responses_with(response_code)?;
    Ok(responses / time.as_secs_f64())
}

/// Adds one name to the signed zone, and returns the size of the resulting IXFR.
fn ixfr_bytes(port: u16) -> Result<f64> {
    let soa = dig(port, &format!("+short {SIGNED_ZONE} SOA")).ok()?.stdout;
    // The serial follows the primary's name and the mailbox.
    let serial = soa.split(' ').nth(2).context("no SOA")?;
    let key = format!("-y hmac-sha256:bench:{TSIG_SECRET}");
    let script = format!(
        "server 127.0.0.1 {port}\nzone {SIGNED_ZONE}\nupdate add new.{SIGNED_ZONE} 300 A 192.0.2.1\nsend\n"
    );
    Cmd::new("nsupdate").words(&key).stdin(script).ok()?;
    let report = dig(port, &format!("{key} +noall +stats {SIGNED_ZONE} IXFR={serial}"))
        .ok()?
        .stdout;
    // dig's statistics end with `(messages 1, bytes 1234)`.
    let (_, bytes) = report.rsplit_once("bytes ").context("the transfer failed")?;
    Ok(bytes.trim_end_matches([')', '\n']).parse()?)
}

pub(super) fn run(args: &BenchArgs, programs: &Programs) -> Result<()> {
    Platform::scenario_with_binary(programs.hearthd.with_file_name("hearth"), |platform| {
        let dir = platform.sandbox().path();
        write_zone_file(dir)?;
        let mut udp_paths = UdpPaths::create(dir)?;
        let knot_process = start_knot(dir)?;
        start_flashdns(platform, dir)?;
        let flashdns = Server {
            port: FLASHDNS_PORT,
            pid: platform.pid("flashdns")?,
        };
        let knot = knot_process.server(KNOT_PORT);
        wait_until_signed(flashdns.port, SIGNED_ZONE)?;
        wait_until_signed(knot.port, SIGNED_ZONE)?;

        println!("| primary zones of {NAME_COUNT} names | FlashDNS | Knot | ratio |\n|---|---|---|---|");
        print_row(
            "CPU-seconds to load both zones and sign one",
            process_cpu_time(flashdns.pid)?.as_secs_f64(),
            process_cpu_time(knot.pid)?.as_secs_f64(),
        );
        print_row(
            "bytes of the signed IXFR for one new name",
            ixfr_bytes(flashdns.port)?,
            ixfr_bytes(knot.port)?,
        );

        for (label, zone, load) in ROWS {
            if load == Load::CompactDenials {
                platform
                    .hearth(&format!("dns denial {SIGNED_ZONE} compact"))
                    .ok()?;
            }
            let input = dir.join("input");
            let mut flashdns_rates = Vec::new();
            let mut knot_rates = Vec::new();
            for round in 0..args.rounds() {
                fs::write(&input, dnsperf_input(zone, load, round))?;
                let flashdns_rate = measure(flashdns, zone, load, &input, args.seconds());
                let knot_rate = measure(knot, zone, load, &input, args.seconds());
                flashdns_rates.push(flashdns_rate.context(label)?);
                knot_rates.push(knot_rate.context(label)?);
            }
            if load == Load::CompactDenials {
                platform
                    .hearth(&format!("dns denial {SIGNED_ZONE} nsec --chain"))
                    .ok()?;
            }
            print_row(
                label,
                median(&flashdns_rates, |rate| *rate),
                median(&knot_rates, |rate| *rate),
            );
        }

        add_rsa_zone(platform, dir, knot)?;
        wait_until_idle(flashdns.pid)?;
        wait_until_idle(knot.pid)?;
        udp_paths.compare(args, dir, flashdns, knot)?;
        flood::run(platform, dir, flashdns)?;

        let rounds = args.rounds();
        let seconds = args.seconds();
        println!(
            "\nmedian of {rounds} interleaved rounds of {seconds} s; load average {:.1}; {}\n",
            load_average(),
            versions()
        );
        Ok(())
    })
}

fn print_row(label: &str, flashdns_value: f64, knot_value: f64) {
    let ratio = flashdns_value / knot_value;
    println!("| {label} | {flashdns_value:.0} | {knot_value:.0} | {ratio:.2} |");
}

/// Writes the file from which both servers load both zones.
fn write_zone_file(dir: &Path) -> Result<()> {
    let mut zone = "$TTL 300\n@ SOA ns h 1 3600 600 604800 60\n@ NS ns\nns A 192.0.2.53\n".to_owned();
    zone.extend((0..NAME_COUNT).map(|n| format!("h{n} A 10.0.0.1\n")));
    fs::write(dir.join("zone"), zone)?;
    Ok(())
}

fn wait_until_signed(port: u16, zone: &str) -> Result<()> {
    let timeout_s = 600;
    wait::until_ok("the zone is signed", timeout_s, || {
        std::thread::sleep(Duration::from_secs(1));
        // `h7x` does not exist. In the NSEC chain it falls just before `h8`, so the denial names `h8` once
        // the chain is built.
        dig(port, &format!("+dnssec h7x.{zone}"))
            .ok()?
            .expect_text(&[&format!("h8.{zone}")])
            .map(drop)
    })
}
