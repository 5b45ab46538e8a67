//! Compares primary zones on `hearth up --only dns` with Knot: unsigned and signed queries, and dynamic
//! updates.
//!
//! For queries, the server has the first core and `dnsperf` the second. Updates use both, since FlashDNS's also pass through
//! Chainfire and Aegis's audit log. Both servers check TSIG, sign with ECDSA P-256, and sync an update before they respond.

use std::{
    fs,
    path::Path,
    process::Child,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, wait};

use super::{
    load::completed,
    servers::{scattered, versions},
};
use crate::bench::{
    BenchArgs,
    cluster::{Programs, cpu_of},
    load_average,
    table::median,
};

const NAMES: usize = 100_000;
const SECRET: &str = "YmVuY2htYXJrLWJlbmNobWFyay1iZW5jaG1hcmstMzI=";
const KNOT_PORT: u16 = 5301;
const FLASHDNS_PORT: u16 = 5300;
const PLAIN: &str = "plain.example";
const SIGNED: &str = "signed.example";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Udp,
    Tcp,
    /// Queries for missing names spread over the zone, denied with the NSEC chain.
    Denials,
    /// The same queries with FlashDNS's default, compact denial, which signs each response. Knot still uses
    /// its chain.
    CompactDenials,
    Updates,
}

const ROWS: [(&str, &str, Load); 7] = [
    ("unsigned answers per CPU-second, UDP", PLAIN, Load::Udp),
    ("unsigned answers per CPU-second, TCP", PLAIN, Load::Tcp),
    ("signed answers per CPU-second", SIGNED, Load::Udp),
    (
        "signed denials per CPU-second, `nsec --chain`",
        SIGNED,
        Load::Denials,
    ),
    (
        "signed denials per CPU-second, `compact` against Knot's chain",
        SIGNED,
        Load::CompactDenials,
    ),
    ("updates a second, 32 clients", PLAIN, Load::Updates),
    ("updates a second, 32 clients, signed zone", SIGNED, Load::Updates),
];

struct Knot(Child);

impl Drop for Knot {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_knot(folder: &Path) -> Result<Knot> {
    fs::create_dir_all(folder.join("knot"))?;
    let shown = folder.display();
    let config = format!(
        "server:\n  listen: 127.0.0.1@{KNOT_PORT}\n  rundir: {shown}\n  udp-workers: 1\n  tcp-workers: 1\n\
         database:\n  storage: {shown}/knot\nlog:\n  - target: stderr\n    any: warning\n\
         key:\n  - id: bench\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
         acl:\n  - id: bench\n    key: bench\n    action: [transfer, update]\n\
         template:\n  - id: default\n    file: {shown}/zone\n    zonefile-sync: -1\n    acl: bench\n\
         zone:\n  - domain: {PLAIN}\n  - domain: {SIGNED}\n    dnssec-signing: on\n"
    );
    fs::write(folder.join("knot.conf"), config)?;
    Ok(Knot(
        std::process::Command::new("/usr/sbin/knotd")
            .arg("-c")
            .arg(folder.join("knot.conf"))
            .spawn()?,
    ))
}

fn dig(port: u16, words: &str) -> Cmd {
    Cmd::new("dig").words(&format!("@127.0.0.1 -p {port} +norecurse {words}"))
}

fn start_flashdns(platform: &Platform, folder: &Path) -> Result<()> {
    platform.up_command("--only dns").ok()?;
    for zone in [PLAIN, SIGNED] {
        platform.hearth(&format!("dns zone create {zone}")).ok()?;
        platform
            .hearth(&format!("dns import {zone}"))
            .arg(folder.join("zone"))
            .ok()?;
    }
    platform
        .hearth("dns key create bench --transfer --secret-stdin")
        .stdin(SECRET)
        .ok()?;
    platform.hearth(&format!("dns sign {SIGNED}")).ok()?;
    platform
        .hearth(&format!("dns denial {SIGNED} nsec --chain"))
        .ok()
        .map(drop)
}

/// Waits until a server has finished its background work.
fn wait_until_idle(pid: u32) -> Result<()> {
    wait::until("the server is idle", 300, || {
        let before = cpu_of(pid)?;
        std::thread::sleep(Duration::from_millis(500));
        Ok((cpu_of(pid)?.saturating_sub(before) < Duration::from_millis(15)).then_some(()))
    })
}

/// Generates dnsperf's input. Each update changes the address of one name.
fn input(zone: &str, load: Load, round: usize) -> String {
    let line = |n: usize| {
        let host = scattered(n, NAMES);
        match load {
            Load::Udp | Load::Tcp => format!("h{host}.{zone} A\n"),
            Load::Denials | Load::CompactDenials => format!("h{host}x{round}.{zone} A\n"),
            Load::Updates => format!(
                "{zone}\ndelete h{host} A\nadd h{host} 300 A 10.1.{round}.{}\nsend\n",
                n / NAMES
            ),
        }
    };
    (0..3 * NAMES).map(line).collect()
}

fn measure((port, pid): (u16, u32), (zone, load): (&str, Load), input: &Path, seconds: u64) -> Result<f64> {
    let (server_cores, client_cores) = if load == Load::Updates {
        ("0,1", "0,1")
    } else {
        ("0", "1")
    };
    Cmd::new("taskset")
        .words(&format!("-a -c -p {server_cores} {pid}"))
        .ok()?;
    let options = match load {
        Load::Updates => format!("-u -c 32 -q 32 -y hmac-sha256:bench:{SECRET}"),
        Load::Tcp => "-e -t 1 -q 400 -m tcp -c 20".to_owned(),
        _ if zone == SIGNED => "-D -t 1 -q 400 -b 4096".to_owned(),
        _ => "-e -t 1 -q 400 -b 4096".to_owned(),
    };
    let words =
        format!("-c {client_cores} dnsperf -s 127.0.0.1 -p {port} -Q 10000000 -l {seconds} {options} -d");
    let before = cpu_of(pid)?;
    let begun = Instant::now();
    let report = Cmd::new("taskset")
        .words(&words)
        .arg(input)
        .limit_s(seconds + 60)
        .ok()?
        .stdout;
    let time = if load == Load::Updates {
        begun.elapsed()
    } else {
        cpu_of(pid)? - before
    };
    wait_until_idle(pid)?;
    let is_missing = load == Load::Denials || (load == Load::CompactDenials && port == KNOT_PORT);
    Ok(completed(&report, if is_missing { "NXDOMAIN" } else { "NOERROR" })? / time.as_secs_f64())
}

/// Adds one name to the signed zone, and returns the size of the resulting IXFR.
fn ixfr_bytes(port: u16) -> Result<f64> {
    let soa = dig(port, &format!("+short {SIGNED} SOA")).ok()?.stdout;
    let serial = soa.split(' ').nth(2).context("no SOA")?;
    let key = format!("-y hmac-sha256:bench:{SECRET}");
    let script =
        format!("server 127.0.0.1 {port}\nzone {SIGNED}\nupdate add new.{SIGNED} 300 A 192.0.2.1\nsend\n");
    Cmd::new("nsupdate").words(&key).stdin(script).ok()?;
    let report = dig(port, &format!("{key} +noall +stats {SIGNED} IXFR={serial}"))
        .ok()?
        .stdout;
    let (_, bytes) = report.rsplit_once("bytes ").context("the transfer failed")?;
    Ok(bytes.trim_end_matches([')', '\n']).parse()?)
}

pub(super) fn run(args: &BenchArgs, programs: &Programs) -> Result<()> {
    Platform::scenario_of(programs.hearthd.with_file_name("hearth"), |platform| {
        let folder = platform.sandbox().path();
        let mut zone = "$TTL 300\n@ SOA ns h 1 3600 600 604800 60\n@ NS ns\nns A 192.0.2.53\n".to_owned();
        zone.extend((0..NAMES).map(|n| format!("h{n} A 10.0.0.1\n")));
        fs::write(folder.join("zone"), zone)?;
        let knot = start_knot(folder)?;
        start_flashdns(platform, folder)?;
        let servers = [
            (FLASHDNS_PORT, platform.pid("flashdns")?),
            (KNOT_PORT, knot.0.id()),
        ];
        for (port, _) in servers {
            wait::until_ok("the zone is signed", 600, || {
                std::thread::sleep(Duration::from_secs(1));
                dig(port, &format!("+dnssec h7x.{SIGNED}"))
                    .ok()?
                    .says(&["h8.signed"])
                    .map(drop)
            })?;
        }
        println!("| primary zones of {NAMES} names | FlashDNS | Knot | ratio |\n|---|---|---|---|");
        let print = |name: &str, ours: f64, theirs: f64| {
            println!("| {name} | {ours:.0} | {theirs:.0} | {:.2} |", ours / theirs)
        };
        let [ours, theirs] = servers.map(|(_, pid)| cpu_of(pid));
        print(
            "CPU-seconds to load both zones and sign one",
            ours?.as_secs_f64(),
            theirs?.as_secs_f64(),
        );
        print(
            "bytes of the signed IXFR for one new name",
            ixfr_bytes(FLASHDNS_PORT)?,
            ixfr_bytes(KNOT_PORT)?,
        );
        for (name, zone, load) in ROWS {
            if load == Load::CompactDenials {
                platform.hearth(&format!("dns denial {SIGNED} compact")).ok()?;
            }
            let file = folder.join("input");
            let mut rates = Vec::new();
            for round in 0..args.rounds() {
                fs::write(&file, input(zone, load, round))?;
                let [ours, theirs] =
                    servers.map(|server| measure(server, (zone, load), &file, args.seconds()).context(name));
                rates.push((ours?, theirs?));
            }
            print(name, median(&rates, |rate| rate.0), median(&rates, |rate| rate.1));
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
