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

use crate::common::{self, load};
use flashdns_core::{Catalog, DnsName, Outcome, Rtype, Transport, answer, zonefile::ZoneFile};
use reference_server::{ReferenceServer, ServerKind};
use reply::Reply;
use zones::{Random, random_query, zone_text};

/// Number of zones that `./test` compares: enough to catch every bug that `cargo xtask mutants` injects.
const ZONE_COUNT: usize = 400;
const QUERIES_PER_ZONE: usize = 100;
/// The sizes for `./test --full`.
const FULL_RUN_ZONE_COUNT: usize = 10_000;
const FULL_RUN_QUERIES_PER_ZONE: usize = 200;
/// Maximum number of kinds of differences to print, each with its first example.
const MAX_REPORTED_FAILURES: usize = 20;
/// The default seed. It was chosen to cover a rare case: a DNAME chain that fits in our response but not in
/// Knot's.
const SEED: u64 = 525_705_148;

/// Parses a zone file with FlashDNS's parser, and checks that an independent parser finds the same records.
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

/// The results of the comparisons so far.
#[derive(Default)]
struct Tally {
    /// Our replies, by response code, TC flag and whether the answer section is empty.
    response_counts: BTreeMap<(u16, bool, bool), usize>,
    /// The known differences, by server and reason.
    explained: BTreeMap<(ServerKind, &'static str), usize>,
    /// The other differences, by server and the fields that differ.
    unexplained: BTreeMap<(ServerKind, String), usize>,
    /// The first example of each entry in `unexplained`.
    examples: Vec<String>,
}

/// The query that two replies answer, and what is needed to reproduce it.
struct Case<'a> {
    seed: u64,
    zone_file: &'a str,
    name: &'a str,
    rtype: u16,
}

impl Tally {
    fn count_our_reply(&mut self, ours: &Reply) {
        let category = (ours.rcode, ours.tc, ours.answer.is_empty());
        *self.response_counts.entry(category).or_default() += 1;
    }

    /// Counts the difference between our reply and that of a reference server, if there is any.
    fn compare(&mut self, case: &Case<'_>, kind: ServerKind, ours: &Reply, theirs: &Reply) {
        let Case {
            seed,
            zone_file,
            name,
            rtype,
        } = *case;
        // The additional section of a truncated reply is up to the server.
        let is_additional_accepted = ours.tc || ours.additional == theirs.additional;
        if ours.agrees_apart_from_additional(theirs) && is_additional_accepted {
            return;
        }
        if let Some(reason) = known_differences::explain_difference(kind, rtype, zone_file, ours, theirs) {
            *self.explained.entry((kind, reason)).or_default() += 1;
            return;
        }

        let count = self
            .unexplained
            .entry((kind, ours.differences(theirs)))
            .or_default();
        *count += 1;
        if *count == 1 {
            let replies = format!("--- FlashDNS: {ours}--- {kind:?}: {theirs}");
            self.examples.push(format!(
                "SEED={seed} {name} type {rtype}\n{replies}--- zone:\n{zone_file}"
            ));
        }
    }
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

    let query_count = test_env::size(QUERIES_PER_ZONE, FULL_RUN_QUERIES_PER_ZONE);
    let mut tally = Tally::default();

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
            tally.count_our_reply(&ours);

            let case = Case {
                seed,
                zone_file: text,
                name,
                rtype: *rtype,
            };
            for (server, replies) in servers.iter().zip(&replies_by_server) {
                let their_bytes = &replies[index];
                if *their_bytes != our_bytes {
                    tally.compare(&case, server.kind, &ours, &Reply::read(their_bytes, packet));
                }
            }
        }
    }

    let Tally {
        response_counts,
        explained,
        unexplained,
        mut examples,
    } = tally;
    let compared: usize = response_counts.values().sum();
    println!(
        "{compared} answers of {} zones compared with {} servers",
        origins.len(),
        servers.len()
    );
    println!("by response code, truncated, no answer: {response_counts:?}");
    for ((kind, reason), count) in &explained {
        println!("{count} times {kind:?} differs: {reason}");
    }
    examples.truncate(MAX_REPORTED_FAILURES);
    assert!(
        examples.is_empty(),
        "unexplained differences: {unexplained:#?}\n{}",
        examples.join("\n\n")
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
    for number in 0..test_env::size(ZONE_COUNT, FULL_RUN_ZONE_COUNT) {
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
