//! Differential test: sends the same generated queries, for the same generated zones, to NSD, Knot, BIND and
//! FlashDNS.
//!
//! The response code, AA, TC and the three record sections (as sets) are compared with each reference server.
//! A difference fails the test unless [`known`] explains it. `SEED=n` repeats a run, and `./test --full`
//! compares 10 000 zones.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    unreachable_pub,
    reason = "in tests a failure is a panic"
)]

mod judge;
mod known;
mod reply;
pub(crate) mod zones;

use std::{collections::BTreeMap, fmt::Write};

use crate::common::load;
use flashdns_core::{Catalog, DnsName, Outcome, Rtype, Transport, answer, zonefile::ZoneFile};
use judge::{Judge, Kind};
use reply::Reply;
use zones::{Random, question, zone_text};

/// Number of zones that `./test` compares: enough to catch every mutant of `cargo xtask mutants`.
const ZONES: usize = 400;
const QUESTIONS: usize = 100;
/// Maximum number of kinds of differences to print, each with its first example.
const MOST_SHOWN: usize = 20;
/// This seed generates a DNAME chain that fits in our response but not in Knot's.
const SEED: u64 = 525_705_148;

#[test]
fn equal_to_nsd_knot_and_bind() {
    let seed = test_env::seed(SEED);
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("knot")).unwrap();
    let mut random = Random(seed);
    let mut catalog = Catalog::new();
    let mut zones = Vec::new();
    let mut texts = Vec::new();
    for number in 0..test_env::size(ZONES, 10_000) {
        // Give some zones a two-label apex.
        let origin = if number % 3 == 0 {
            format!("d.z{number}.")
        } else {
            format!("z{number}.")
        };
        let text = zone_text(&mut random, &origin);
        std::fs::write(folder.path().join(format!("{origin}zone")), &text).unwrap();
        // Before serving the zone, check our zone file parser against an independent one.
        let mut independent = Catalog::new();
        load(&mut independent, &origin, &text);
        let zone = ZoneFile::read(&text, &origin.parse().unwrap()).unwrap();
        let apex: DnsName = origin.parse().unwrap();
        for (name, sets) in zone.names() {
            let mut theirs = independent.served(name);
            theirs.retain(|set| set.rtype() != Rtype::SOA);
            theirs.sort_by_key(|set| set.rtype().0);
            assert_eq!(&theirs, sets, "{name}");
        }
        assert_eq!(independent.served(&apex).first(), Some(zone.soa()));
        zone.add_to(&mut catalog).unwrap();
        texts.push(text);
        zones.push(origin);
    }
    let snapshot = catalog.snapshot(11);
    let start = |kind| Judge::start(kind, folder.path(), &zones);
    let judges: Vec<Judge> = Kind::ALL.into_iter().filter_map(start).collect();
    if judges.is_empty() {
        return;
    }
    let questions = test_env::size(QUESTIONS, 200);
    let mut compared = 0;
    let mut reasons: BTreeMap<(Kind, &str), usize> = BTreeMap::new();
    let mut kinds: BTreeMap<(u16, bool, bool), usize> = BTreeMap::new();
    let mut failures: Vec<String> = Vec::new();
    let mut unexplained: BTreeMap<(Kind, String), usize> = BTreeMap::new();
    for (zone, text) in zones.iter().zip(&texts) {
        let asked: Vec<_> = (0..questions).map(|id| question(&mut random, zone, id)).collect();
        let packets: Vec<Vec<u8>> = asked.iter().map(|(_, _, packet)| packet.clone()).collect();
        let theirs: Vec<Vec<Vec<u8>>> = judges.iter().map(|judge| judge.ask(&packets)).collect();
        for (at, (name, rtype, packet)) in asked.iter().enumerate() {
            let mut our_bytes = Vec::new();
            assert_ne!(
                answer(&snapshot, packet, Transport::Udp, &mut our_bytes),
                Outcome::Silence
            );
            let ours = Reply::read(&our_bytes, packet);
            compared += 1;
            *kinds
                .entry((ours.rcode, ours.tc, ours.answer.is_empty()))
                .or_default() += 1;
            for (judge, theirs) in judges.iter().zip(&theirs) {
                if theirs[at] == our_bytes {
                    continue;
                }
                let theirs = Reply::read(&theirs[at], packet);
                let same = ours.agrees(&theirs);
                if same && (ours.tc || ours.additional == theirs.additional) {
                    continue;
                }
                match known::reason(judge.kind, *rtype, text, &ours, &theirs) {
                    Some(reason) => *reasons.entry((judge.kind, reason)).or_default() += 1,
                    None => {
                        let count = unexplained
                            .entry((judge.kind, ours.differences(&theirs)))
                            .or_default();
                        *count += 1;
                        if *count > 1 {
                            continue;
                        }
                        let mut shown = String::new();
                        write!(
                            shown,
                            "SEED={seed} {name} type {rtype}\n--- FlashDNS: {ours}--- {:?}: {theirs}",
                            judge.kind
                        )
                        .unwrap();
                        write!(shown, "--- zone:\n{text}").unwrap();
                        failures.push(shown);
                    }
                }
            }
        }
    }
    println!(
        "{compared} answers of {} zones compared with {} servers",
        zones.len(),
        judges.len()
    );
    println!("by response code, truncated, no answer: {kinds:?}");
    for ((kind, reason), count) in &reasons {
        println!("{count} times {kind:?} differs: {reason}");
    }
    failures.truncate(MOST_SHOWN);
    assert!(
        failures.is_empty(),
        "unexplained differences: {unexplained:#?}\n{}",
        failures.join("\n\n")
    );
}
