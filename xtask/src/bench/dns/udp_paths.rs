//! Compares FlashDNS's sockets and its AF_XDP path with Knot's, across veth pairs.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, wait};

use super::{
    pin_to_client_core,
    primary::{FLASHDNS_PORT, KnotProcess, NAME_COUNT, RSA_ZONE, SIGNED_ZONE, Server, UNSIGNED_ZONE},
    servers::scattered_index,
    veth::{Load, VethPair, server_address, server_interface},
};
use crate::bench::{
    args::BenchArgs,
    measurement::{median, percentile},
};

// The numbers of the veth pairs.
pub(super) const SOCKETS: u8 = 1;
const FLASHDNS_XDP: u8 = 2;
const KNOT_XDP: u8 = 3;

/// The servers take turns this often, because the speed of a shared host changes from second to second.
const TURNS_PER_SECOND: u32 = 4;

const KNOT_XDP_PORT: u16 = 5302;
const NOERROR: u8 = 0;
const NXDOMAIN: u8 = 3;

/// The label, zone and expected response code of each row.
const ROWS: [(&str, &str, u8); 4] = [
    ("unsigned answers", UNSIGNED_ZONE, NOERROR),
    ("signed answers", SIGNED_ZONE, NOERROR),
    ("missing names, signed zone", SIGNED_ZONE, NXDOMAIN),
    ("missing names, imported RSA keys", RSA_ZONE, NXDOMAIN),
];

pub(super) struct UdpPaths {
    sysfs: PathBuf,
    sockets: VethPair,
    flashdns_xdp: VethPair,
    knot_xdp: VethPair,
}

/// Builds a query of type A with EDNS, and with the DO bit unless the zone is unsigned.
fn query(zone: &str, label: &str) -> Vec<u8> {
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1];
    for label in std::iter::once(label).chain(zone.split('.')) {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    let dnssec_ok = if zone == UNSIGNED_ZONE { 0 } else { 0x80 };
    query.extend([0, 0, 1, 0, 1]);
    query.extend([0, 0, 41, 4, 208, 0, 0, dnssec_ok, 0, 0, 0]);
    query
}

fn queries(zone: &str, expected_rcode: u8) -> Vec<Vec<u8>> {
    let suffix = if expected_rcode == NXDOMAIN { "x" } else { "" };
    let hosts = (0..NAME_COUNT).map(|number| scattered_index(number, NAME_COUNT));
    hosts
        .map(|host| query(zone, &format!("h{host}{suffix}")))
        .collect()
}

impl UdpPaths {
    /// Creates the pairs. Call this before the servers bind their addresses.
    pub(super) fn create(dir: &Path) -> Result<Self> {
        let sysfs = dir.join("sysfs");
        fs::create_dir(&sysfs)?;
        Cmd::new("mount").words("-t sysfs sysfs").arg(&sysfs).ok()?;
        Ok(Self {
            sysfs,
            sockets: VethPair::create(SOCKETS)?,
            flashdns_xdp: VethPair::create(FLASHDNS_XDP)?,
            knot_xdp: VethPair::create(KNOT_XDP)?,
        })
    }

    pub(super) fn configure_flashdns(platform: &Platform) -> Result<()> {
        let interface = server_interface(FLASHDNS_XDP);
        let [sockets, xdp] = [SOCKETS, FLASHDNS_XDP].map(server_address);
        let listeners = format!("127.0.0.1:{FLASHDNS_PORT},{sockets}:{FLASHDNS_PORT},{xdp}:{FLASHDNS_PORT}");
        for setting in [
            format!("flashdns.listen_dns {listeners}"),
            // The server has one core, as Knot has one worker.
            "flashdns.udp_threads 1".to_owned(),
            format!("flashdns.xdp_interfaces {interface} --restart"),
        ] {
            platform.hearth(&format!("config set {setting}")).ok()?;
        }
        wait::until_ok("AF_XDP is attached", 30, || {
            platform
                .hearth("status")
                .ok()?
                .expect_text(&["AF_XDP (native"])
                .map(drop)
        })
    }

    /// Prints the table. Pins the calling thread, which generates the load, to the clients' core.
    pub(super) fn compare(
        &mut self,
        args: &BenchArgs,
        dir: &Path,
        flashdns: Server,
        knot: Server,
    ) -> Result<()> {
        pin_to_client_core()?;
        let knot_xdp = start_knot_with_xdp(dir)?;

        println!(
            "\n| per CPU-second across a veth pair | Knot, sockets | FlashDNS, sockets | ratio | FlashDNS, AF_XDP | ratio | Knot, XDP |\n\
             |---|---|---|---|---|---|---|"
        );
        for (label, zone, expected_rcode) in ROWS {
            let queries = queries(zone, expected_rcode);
            let measure = |pair: &mut VethPair, server: Server| {
                server.pin("0")?;
                let load = Load {
                    pid: server.pid,
                    port: server.port,
                    queries: &queries,
                    expected_rcode,
                    duration: Duration::from_secs(1) / TURNS_PER_SECOND,
                };
                pair.measure(&self.sysfs, &load).context(label)
            };
            let mut rounds = Vec::new();
            for _ in 0..args.rounds() as u64 * args.seconds() * u64::from(TURNS_PER_SECOND) {
                let knot_xdp_rate = match &knot_xdp {
                    Some(process) if zone == UNSIGNED_ZONE => {
                        measure(&mut self.knot_xdp, process.server(KNOT_XDP_PORT))?
                    }
                    _ => f64::NAN,
                };
                rounds.push([
                    measure(&mut self.sockets, knot)?,
                    measure(&mut self.sockets, flashdns)?,
                    measure(&mut self.flashdns_xdp, flashdns)?,
                    knot_xdp_rate,
                ]);
            }
            print_row(label, &rounds);
        }
        Ok(())
    }
}

impl Drop for UdpPaths {
    fn drop(&mut self) {
        let _ = Cmd::new("umount").arg(&self.sysfs).run();
    }
}

fn print_row(label: &str, rounds: &[[f64; 4]]) {
    let [knot, sockets, xdp, knot_xdp] = [0, 1, 2, 3].map(|column| median(rounds, |round| round[column]));
    let knot_xdp = if knot_xdp.is_nan() {
        String::new()
    } else {
        format!("{knot_xdp:.0}")
    };
    println!(
        "| {label} | {knot:.0} | {sockets:.0} | {} | {xdp:.0} | {} | {knot_xdp} |",
        ratio_to_knot(rounds, 1),
        ratio_to_knot(rounds, 2)
    );
}

/// Formats the median and the quartiles of the ratios within each round.
fn ratio_to_knot(rounds: &[[f64; 4]], column: usize) -> String {
    let ratios: Vec<f64> = rounds.iter().map(|round| round[column] / round[0]).collect();
    let [low, middle, high] = [25, 50, 75].map(|percent| percentile(&ratios, percent));
    format!("{middle:.2} ({low:.2} to {high:.2})")
}

/// Starts a second Knot with the unsigned zone in XDP mode. Returns `None` if the kernel refuses its program.
fn start_knot_with_xdp(dir: &Path) -> Result<Option<KnotProcess>> {
    let own_dir = dir.join("knot-xdp");
    let own = own_dir.display();
    let interface = server_interface(KNOT_XDP);
    let config = format!(
        "server:\n  listen: 127.0.0.1@{KNOT_XDP_PORT}\n  rundir: {own}\n  udp-workers: 1\n  tcp-workers: 1\n\
         xdp:\n  listen: {interface}@{KNOT_XDP_PORT}\n\
         database:\n  storage: {own}\nlog:\n  - target: stderr\n    any: warning\n\
         zone:\n  - domain: {UNSIGNED_ZONE}\n    file: {}/zone\n    zonefile-sync: -1\n",
        dir.display()
    );
    let mut knot = KnotProcess::start(&own_dir, &config)?;
    let mut has_exited = false;
    wait::until_true("Knot serves or exits", 60, || {
        has_exited = knot.has_exited()?;
        let soa = Cmd::new("dig").words(&format!(
            "@127.0.0.1 -p {KNOT_XDP_PORT} +short +time=1 {UNSIGNED_ZONE} SOA"
        ));
        Ok(has_exited || soa.run()?.stdout.contains("ns."))
    })?;
    if has_exited {
        println!(
            "\nSKIPPED: Knot's XDP mode does not start on this kernel; see {own}/knot.log with HEARTH_TEST_KEEP=1"
        );
        return Ok(None);
    }
    Ok(Some(knot))
}
