//! Measures how many queries an unsigned zone answers while a signed zone of the same server gets random names.

use std::{fs, path::Path};

use anyhow::{Result, anyhow};
use hearth_tests::{Cmd, Platform};

use super::{
    dnsperf_report::DnsperfReport,
    primary::{NAME_COUNT, RSA_ZONE, SIGNED_ZONE, Server, UNSIGNED_ZONE, wait_until_idle},
    servers::scattered_index,
};

/// More than one core can sign for, with any algorithm.
const FLOOD_RATE: usize = 50_000;
const OTHER_RATE: usize = 1000;
const SECONDS: usize = 4;

/// The label, zone and denial mode of each row.
const ROWS: [(&str, &str, &str); 4] = [
    ("ECDSA, chain", SIGNED_ZONE, "nsec --chain"),
    ("RSA, chain", RSA_ZONE, "nsec --chain"),
    ("ECDSA, `compact`", SIGNED_ZONE, "compact"),
    ("RSA, `nsec` signed for each query", RSA_ZONE, "nsec"),
];

/// Sends queries at a fixed rate, whether or not they are answered. Returns the percentage that is answered.
fn send(server: Server, input: &Path, rate: usize) -> Result<f64> {
    let port = server.port;
    let dnsperf = format!("dnsperf -s 127.0.0.1 -p {port} -D -t 1 -b 4096 -q 60000 -Q {rate} -l {SECONDS}");
    let command = Cmd::new("taskset")
        .words(&format!("-c 1 {dnsperf} -d"))
        .arg(input);
    let report = command.ok()?.stdout;
    Ok(DnsperfReport::parse(&report)?.answered_percent())
}

/// Prints the table. It changes the denial modes of the signed zones.
pub(super) fn run(platform: &Platform, dir: &Path, flashdns: Server) -> Result<()> {
    let other_input = dir.join("other");
    let other_query = |number| format!("h{}.{UNSIGNED_ZONE} A\n", scattered_index(number, NAME_COUNT));
    fs::write(&other_input, (0..NAME_COUNT).map(other_query).collect::<String>())?;

    println!("\n| {FLOOD_RATE} random names a second at a zone with | another zone answers |\n|---|---|");
    for (label, zone, denial) in ROWS {
        platform.hearth(&format!("dns denial {zone} {denial}")).ok()?;
        wait_until_idle(flashdns.pid)?;
        flashdns.pin("0")?;
        let flood_input = dir.join("flood");
        let flood_query = |number| format!("h{number}flood.{zone} A\n");
        fs::write(
            &flood_input,
            (0..FLOOD_RATE * SECONDS).map(flood_query).collect::<String>(),
        )?;
        let answered = std::thread::scope(|scope| {
            let flood = scope.spawn(|| send(flashdns, &flood_input, FLOOD_RATE));
            let answered = send(flashdns, &other_input, OTHER_RATE);
            flood.join().map_err(|_| anyhow!("the flood panicked"))??;
            answered
        })?;
        println!("| {label} | {answered:.1} % |");
    }
    Ok(())
}
