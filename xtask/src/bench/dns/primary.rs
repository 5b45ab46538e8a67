//! Compares primary zones on `hearth up --only dns` with Knot: unsigned and signed queries, and dynamic
//! updates.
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

use super::{
    load::completed_queries,
    servers::{scattered_index, versions},
};
use crate::bench::args::BenchArgs;
use crate::bench::measurement::median;
use crate::bench::procfs::{load_average, process_cpu_time};
use crate::bench::programs::Programs;

const NAME_COUNT: usize = 100_000;
const TSIG_SECRET: &str = "YmVuY2htYXJrLWJlbmNobWFyay1iZW5jaG1hcmstMzI=";
const KNOT_PORT: u16 = 5301;
const FLASHDNS_PORT: u16 = 5300;
const UNSIGNED_ZONE: &str = "plain.example";
const SIGNED_ZONE: &str = "signed.example";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    /// Queries for existing names, over UDP.
    Udp,
    /// The same queries over TCP.
    Tcp,
    /// Queries for missing names spread over the zone, denied with the NSEC chain.
    Denials,
    /// The same queries with FlashDNS's default, compact denial, which signs each response. Knot still uses
    /// its chain.
    CompactDenials,
    /// Dynamic updates (RFC 2136).
    Updates,
}

/// The label, zone and load of each row of the table. `CompactDenials` must come after `Denials`, because it
/// switches FlashDNS's denial mode for good.
const ROWS: [(&str, &str, Load); 7] = [
    ("unsigned answers per CPU-second, UDP", UNSIGNED_ZONE, Load::Udp),
    ("unsigned answers per CPU-second, TCP", UNSIGNED_ZONE, Load::Tcp),
    ("signed answers per CPU-second", SIGNED_ZONE, Load::Udp),
    (
        "signed denials per CPU-second, `nsec --chain`",
        SIGNED_ZONE,
        Load::Denials,
    ),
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
struct Knot(Child);

impl Drop for Knot {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_knot(dir: &Path) -> Result<Knot> {
    fs::create_dir_all(dir.join("knot"))?;
    let dir_text = dir.display();
    let config = format!(
        "server:\n  listen: 127.0.0.1@{KNOT_PORT}\n  rundir: {dir_text}\n  udp-workers: 1\n  tcp-workers: 1\n\
         database:\n  storage: {dir_text}/knot\nlog:\n  - target: stderr\n    any: warning\n\
         key:\n  - id: bench\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
         acl:\n  - id: bench\n    key: bench\n    action: [transfer, update]\n\
         template:\n  - id: default\n    file: {dir_text}/zone\n    zonefile-sync: -1\n    acl: bench\n\
         zone:\n  - domain: {UNSIGNED_ZONE}\n  - domain: {SIGNED_ZONE}\n    dnssec-signing: on\n"
    );
    fs::write(dir.join("knot.conf"), config)?;
    Ok(Knot(
        std::process::Command::new("/usr/sbin/knotd")
            .arg("-c")
            .arg(dir.join("knot.conf"))
            .spawn()?,
    ))
}

fn dig(port: u16, args: &str) -> Cmd {
    Cmd::new("dig").words(&format!("@127.0.0.1 -p {port} +norecurse {args}"))
}

fn start_flashdns(platform: &Platform, dir: &Path) -> Result<()> {
    platform.up_command("--only dns").ok()?;
    for zone in [UNSIGNED_ZONE, SIGNED_ZONE] {
        platform.hearth(&format!("dns zone create {zone}")).ok()?;
        platform
            .hearth(&format!("dns import {zone}"))
            .arg(dir.join("zone"))
            .ok()?;
    }
    platform
        .hearth("dns key create bench --transfer --secret-stdin")
        .stdin(TSIG_SECRET)
        .ok()?;
    platform.hearth(&format!("dns sign {SIGNED_ZONE}")).ok()?;
    platform
        .hearth(&format!("dns denial {SIGNED_ZONE} nsec --chain"))
        .ok()?;
    Ok(())
}

/// Waits until a server has finished its background work, that is, until it uses under 3 % of a core.
fn wait_until_idle(pid: u32) -> Result<()> {
    wait::until_true("the server is idle", 300, || {
        let before = process_cpu_time(pid)?;
        std::thread::sleep(Duration::from_millis(500));
        let used = process_cpu_time(pid)?.saturating_sub(before);
        Ok(used < Duration::from_millis(15))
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

/// Returns updates per second of wall-clock time, or queries per CPU-second of the server `pid`.
fn measure(port: u16, pid: u32, zone: &str, load: Load, input: &Path, seconds: u64) -> Result<f64> {
    let (server_cores, client_cores) = if load == Load::Updates {
        ("0,1", "0,1")
    } else {
        ("0", "1")
    };
    // Pin all threads of the running server.
    Cmd::new("taskset")
        .words(&format!("-a -c -p {server_cores} {pid}"))
        .ok()?;

    // `-u` sends updates, `-e` enables EDNS, and `-D` asks for signatures. `-c` is the number of clients,
    // `-q` the limit on outstanding requests, `-t` the timeout in seconds, and `-b` the socket buffer in KiB.
    let options = match load {
        Load::Updates => format!("-u -c 32 -q 32 -y hmac-sha256:bench:{TSIG_SECRET}"),
        Load::Tcp => "-e -t 1 -q 400 -m tcp -c 20".to_owned(),
        Load::Udp | Load::Denials | Load::CompactDenials if zone == SIGNED_ZONE => {
            "-D -t 1 -q 400 -b 4096".to_owned()
        }
        Load::Udp | Load::Denials | Load::CompactDenials => "-e -t 1 -q 400 -b 4096".to_owned(),
    };
    // `taskset` runs dnsperf on the client's cores. The rate limit (`-Q`) is too high to be reached.
    let taskset_args =
        format!("-c {client_cores} dnsperf -s 127.0.0.1 -p {port} -Q 10000000 -l {seconds} {options} -d");

    let before = process_cpu_time(pid)?;
    let started_at = Instant::now();
    let report = Cmd::new("taskset")
        .words(&taskset_args)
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
    // FlashDNS's compact denial has the response code NOERROR. Knot always answers NXDOMAIN.
    let expects_nxdomain = load == Load::Denials || (load == Load::CompactDenials && port == KNOT_PORT);
    let response_code = if expects_nxdomain { "NXDOMAIN" } else { "NOERROR" };
    Ok(completed_queries(&report, response_code)? / time.as_secs_f64())
}

/// Adds one name to the signed zone, and returns the size of the resulting IXFR.
fn ixfr_bytes(port: u16) -> Result<f64> {
    let soa = dig(port, &format!("+short {SIGNED_ZONE} SOA")).ok()?.stdout;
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
        let knot = start_knot(dir)?;
        start_flashdns(platform, dir)?;
        let servers = [
            (FLASHDNS_PORT, platform.pid("flashdns")?),
            (KNOT_PORT, knot.0.id()),
        ];
        for (port, _) in servers {
            wait_until_signed(port)?;
        }

        println!("| primary zones of {NAME_COUNT} names | FlashDNS | Knot | ratio |\n|---|---|---|---|");
        let print_row = |name: &str, flashdns_value: f64, knot_value: f64| {
            println!(
                "| {name} | {flashdns_value:.0} | {knot_value:.0} | {:.2} |",
                flashdns_value / knot_value
            )
        };
        let [flashdns_cpu_time, knot_cpu_time] = servers.map(|(_, pid)| process_cpu_time(pid));
        print_row(
            "CPU-seconds to load both zones and sign one",
            flashdns_cpu_time?.as_secs_f64(),
            knot_cpu_time?.as_secs_f64(),
        );
        print_row(
            "bytes of the signed IXFR for one new name",
            ixfr_bytes(FLASHDNS_PORT)?,
            ixfr_bytes(KNOT_PORT)?,
        );

        for (name, zone, load) in ROWS {
            if load == Load::CompactDenials {
                platform
                    .hearth(&format!("dns denial {SIGNED_ZONE} compact"))
                    .ok()?;
            }
            let input = dir.join("input");
            let mut rates = Vec::new();
            for round in 0..args.rounds() {
                fs::write(&input, dnsperf_input(zone, load, round))?;
                let [flashdns_rate, knot_rate] = servers
                    .map(|(port, pid)| measure(port, pid, zone, load, &input, args.seconds()).context(name));
                rates.push((flashdns_rate?, knot_rate?));
            }
            print_row(
                name,
                median(&rates, |(flashdns, _)| *flashdns),
                median(&rates, |(_, knot)| *knot),
            );
        }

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

/// Writes the file from which both servers load both zones.
fn write_zone_file(dir: &Path) -> Result<()> {
    let mut zone = "$TTL 300\n@ SOA ns h 1 3600 600 604800 60\n@ NS ns\nns A 192.0.2.53\n".to_owned();
    zone.extend((0..NAME_COUNT).map(|n| format!("h{n} A 10.0.0.1\n")));
    fs::write(dir.join("zone"), zone)?;
    Ok(())
}

fn wait_until_signed(port: u16) -> Result<()> {
    wait::until_ok("the zone is signed", 600, || {
        std::thread::sleep(Duration::from_secs(1));
        // `h7x` does not exist. In the NSEC chain it falls just before `h8`, so the denial names `h8` once
        // the chain is built.
        dig(port, &format!("+dnssec h7x.{SIGNED_ZONE}"))
            .ok()?
            .expect_text(&["h8.signed"])
            .map(drop)
    })
}
