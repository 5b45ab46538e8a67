//! Differential test: sends the same generated queries, for the same generated zones, to NSD, Knot, BIND and
//! FlashDNS.
//!
//! The response code, AA, TC and the three record sections (as sets) are compared with each reference server.
//! A difference fails the test unless [`known_differences`] explains it. `SEED=n` repeats a run, and `./test --full`
//! compares 10 000 zones.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    unreachable_pub,
    reason = "in tests a failure is a panic"
)]

mod known_differences;
mod reference_server;
mod reply;
pub(crate) mod zones;

use std::collections::BTreeMap;

use crate::common::load;
use flashdns_core::{Catalog, DnsName, Outcome, Rtype, Transport, answer, zonefile::ZoneFile};
use reference_server::{ReferenceServer, ServerKind};
use reply::Reply;
use zones::{Random, random_query, zone_text};

/// Number of zones that `./test` compares: enough to catch every bug that `cargo xtask mutants` injects.
const ZONE_COUNT: usize = 400;
const QUERIES_PER_ZONE: usize = 100;
/// Maximum number of kinds of differences to print, each with its first example.
const MAX_REPORTED_FAILURES: usize = 20;
/// This seed generates a DNAME chain that fits in our response but not in Knot's.
const SEED: u64 = 525_705_148;

/// Parses a zone file, and checks the result against that of the `domain` crate's parser, which `load` uses.
fn parse_and_cross_check(origin: &str, text: &str) -> ZoneFile {
    let mut independent = Catalog::new();
    load(&mut independent, origin, text);
    let apex: DnsName = origin.parse().unwrap();
    let zone = ZoneFile::read(text, &apex).unwrap();
    for (name, sets) in zone.names() {
        let mut reference = independent.served(name);
        reference.retain(|set| set.rtype() != Rtype::SOA);
        reference.sort_by_key(|set| set.rtype().0);
        assert_eq!(&reference, sets, "{name}");
    }
    assert_eq!(independent.served(&apex).first(), Some(zone.soa()));
    zone
}

#[test]
fn equal_to_nsd_knot_and_bind() {
    let seed = test_env::seed(SEED);
    let dir = tempfile::tempdir().unwrap();
    // Knot's configuration puts its database here.
    std::fs::create_dir(dir.path().join("knot")).unwrap();

    let mut random = Random(seed);
    let GeneratedZones {
        catalog,
        origins,
        texts,
    } = generate_zones(&mut random, dir.path());
    // Every generated zone file has this serial in its SOA.
    let serial = 11;
    let snapshot = catalog.snapshot(serial);

    let start = |kind| ReferenceServer::start(kind, dir.path(), &origins);
    let servers: Vec<ReferenceServer> = ServerKind::ALL.into_iter().filter_map(start).collect();
    if servers.is_empty() {
        // No reference server is installed, which `start` has reported.
        return;
    }

    let query_count = test_env::size(QUERIES_PER_ZONE, 200);
    let mut compared = 0;
    // Our replies, by response code, TC flag and whether the answer section is empty.
    let mut response_counts: BTreeMap<(u16, bool, bool), usize> = BTreeMap::new();
    // The known differences, by server and reason.
    let mut explained: BTreeMap<(ServerKind, &str), usize> = BTreeMap::new();
    // The other differences, by server and the fields that differ.
    let mut unexplained: BTreeMap<(ServerKind, String), usize> = BTreeMap::new();
    let mut failures: Vec<String> = Vec::new();

    // Send the same queries to every server, and classify the differences.
    for (origin, text) in origins.iter().zip(&texts) {
        let queries: Vec<_> = (0..query_count)
            .map(|id| random_query(&mut random, origin, id))
            .collect();
        let packets: Vec<Vec<u8>> = queries.iter().map(|(_, _, packet)| packet.clone()).collect();
        let replies_by_server: Vec<Vec<Vec<u8>>> =
            servers.iter().map(|server| server.query_all(&packets)).collect();
        for (index, (name, rtype, packet)) in queries.iter().enumerate() {
            let mut our_bytes = Vec::new();
            assert_ne!(
                answer(&snapshot, packet, Transport::Udp, &mut our_bytes),
                Outcome::NoReply
            );
            let ours = Reply::read(&our_bytes, packet);
            compared += 1;
            *response_counts
                .entry((ours.rcode, ours.tc, ours.answer.is_empty()))
                .or_default() += 1;
            for (server, replies) in servers.iter().zip(&replies_by_server) {
                if replies[index] == our_bytes {
                    continue;
                }
                let reference = Reply::read(&replies[index], packet);
                // The additional section of a truncated reply is up to the server.
                let is_additional_accepted = ours.tc || ours.additional == reference.additional;
                if ours.agrees(&reference) && is_additional_accepted {
                    continue;
                }
                if let Some(reason) =
                    known_differences::explain_difference(server.kind, *rtype, text, &ours, &reference)
                {
                    *explained.entry((server.kind, reason)).or_default() += 1;
                    continue;
                }

                // Only the first example of each kind of difference is reported.
                let count = unexplained
                    .entry((server.kind, ours.differences(&reference)))
                    .or_default();
                *count += 1;
                if *count > 1 {
                    continue;
                }
                let kind = server.kind;
                let replies = format!("--- FlashDNS: {ours}--- {kind:?}: {reference}");
                failures.push(format!(
                    "SEED={seed} {name} type {rtype}\n{replies}--- zone:\n{text}"
                ));
            }
        }
    }

    println!(
        "{compared} answers of {} zones compared with {} servers",
        origins.len(),
        servers.len()
    );
    println!("by response code, truncated, no answer: {response_counts:?}");
    for ((kind, reason), count) in &explained {
        println!("{count} times {kind:?} differs: {reason}");
    }
    failures.truncate(MAX_REPORTED_FAILURES);
    assert!(
        failures.is_empty(),
        "unexplained differences: {unexplained:#?}\n{}",
        failures.join("\n\n")
    );
}

struct GeneratedZones {
    catalog: Catalog,
    origins: Vec<String>,
    /// The zone files, in the order of `origins`.
    texts: Vec<String>,
}

/// Generates the zones, as files in `dir` for the reference servers and as a catalog for FlashDNS.
fn generate_zones(random: &mut Random, dir: &std::path::Path) -> GeneratedZones {
    let mut catalog = Catalog::new();
    let mut origins = Vec::new();
    let mut texts = Vec::new();
    for number in 0..test_env::size(ZONE_COUNT, 10_000) {
        // Give some zones a two-label apex.
        let origin = if number % 3 == 0 {
            format!("d.z{number}.")
        } else {
            format!("z{number}.")
        };
        let text = zone_text(random, &origin);
        // The origin ends in a dot, so the file is named like `z1.zone`.
        std::fs::write(dir.join(format!("{origin}zone")), &text).unwrap();
        let zone = parse_and_cross_check(&origin, &text);
        zone.add_to(&mut catalog).unwrap();
        texts.push(text);
        origins.push(origin);
    }
    GeneratedZones {
        catalog,
        origins,
        texts,
    }
}
