//! Mutation fuzzing of every parser that handles untrusted input. Checks that nothing panics and that memory
//! use stays bounded.
//!
//! The test runs for a few seconds, or for ten minutes under `./test --full`. Set `SEED=n` to start from the
//! seed of another run. An input that produces a new outcome joins the corpus and is mutated further, which
//! lets the search get past the first validation checks.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    unreachable_pub,
    dead_code,
    reason = "in tests a failure is a panic; only part of the zone generator is used here"
)]

use std::{
    collections::{BTreeMap, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::common;
use crate::common::{Edns, query, show};
use crate::differential::zones::{Random, question, zone_text};
use domain::base::Message;
use flashdns_core::{
    Ask, DnsName, Elsewhere, Outcome, Snapshot, Transport, answer_to,
    cookie::Cookies,
    forward::{Answer, Asked},
    freshness,
    incoming::{self, Incoming, Query},
    transfer::{self, Transfer},
    tsig::{self, Algorithm, Key, Replies, Signer},
    update::Update,
    zonefile::ZoneFile,
};

/// Total run time of all fuzz targets.
const SECONDS: u64 = 4;
/// Maximum number of inputs in a target's corpus.
const MAX_KEPT: usize = 4096;
const MAX_INPUT: usize = 16_384;
/// Maximum growth of resident memory per target. It allows for the corpus and for memory that the allocator
/// retains.
const MAX_GROWTH: usize = 128 << 20;
const ZONE: &str = "o.";
const NOW_S: u64 = 1_800_000_000;

/// Guard that prints the target's name and the current input if the test panics.
struct Told<'i>(&'static str, &'i [u8]);

impl Drop for Told<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let hex: String = self.1.iter().map(|byte| format!("{byte:02x}")).collect();
            println!("{} of {} bytes: {hex}", self.0, self.1.len());
        }
    }
}

fn resident() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    text.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

/// Applies up to eight random mutations to `input`. Some of them splice in bytes from `other`.
fn bend(random: &mut Random, input: &mut Vec<u8>, other: &[u8]) {
    const TELLING: [u8; 10] = [0, 1, 12, 0x29, 0x3f, 0x40, 0x7f, 0x80, 0xc0, 0xff];
    for _ in 0..=random.below(8) {
        let at = random.below(input.len() + 1);
        let end = at + random.below(input.len() - at + 1).min(64);
        match random.below(8) {
            0 if at < input.len() => input[at] ^= 1 << random.below(8),
            1 if at < input.len() => input[at] = TELLING[random.below(TELLING.len())],
            2 if at < input.len() => input[at] = input[at].wrapping_add(1),
            3 => drop(input.drain(at..end)),
            4 => input.truncate(at),
            5 => {
                let again = input[at..end].to_vec();
                input.splice(at..at, again);
            }
            6 => {
                let from = random.below(other.len() + 1);
                let to = from + random.below(other.len() - from + 1).min(64);
                input.splice(at..end, other[from..to].iter().copied());
            }
            _ => input.insert(at, TELLING[random.below(TELLING.len())]),
        }
    }
    input.truncate(MAX_INPUT);
}

/// Fuzzes one target until its share of the run time is used up. `run` returns a coarse hash of the outcome,
/// which takes the place of coverage feedback.
fn search(name: &'static str, random: &mut Random, mut kept: Vec<Vec<u8>>, run: impl Fn(&[u8]) -> u64) {
    let seconds = test_env::size(SECONDS, 600);
    let end = Instant::now() + Duration::from_secs(seconds) / 6;
    let mut known: HashSet<u64> = kept.iter().map(|input| run(input)).collect();
    let before = resident();
    let mut runs = 0;
    while Instant::now() < end {
        for _ in 0..64 {
            let mut input = kept[random.below(kept.len())].clone();
            let other = random.below(kept.len());
            bend(random, &mut input, &kept[other]);
            let told = Told(name, &input);
            let is_new = known.insert(run(&input));
            drop(told);
            if is_new && kept.len() < MAX_KEPT {
                kept.push(input);
            }
            runs += 1;
        }
    }
    let grown = resident().saturating_sub(before);
    println!(
        "{name}: {runs} inputs, {} outcomes, {} KiB more memory",
        known.len(),
        grown >> 10
    );
    assert!(runs > 100, "{name}: {runs} inputs only");
    assert!(grown < MAX_GROWTH, "{name}: {grown} bytes more");
}

fn outcome(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

/// Classifies a reply by its flags, section counts and approximate length.
fn kind_of(reply: &[u8]) -> (Option<&[u8]>, usize) {
    (reply.get(2..12), reply.len() / 64)
}

fn key() -> Arc<Key> {
    let algorithm = Algorithm::named("hmac-sha256").unwrap();
    Arc::new(Key::new("k.".parse().unwrap(), algorithm, &[7; 32]))
}

struct World {
    snapshot: Snapshot,
    queries: Vec<Vec<u8>>,
    text: String,
}

fn world(random: &mut Random) -> World {
    let text = zone_text(random, ZONE);
    let mut queries: Vec<Vec<u8>> = (0..64).map(|id| question(random, ZONE, id).2).collect();
    // Add a query with an 8-byte cookie option, by extending its empty OPT record.
    let mut with_cookie = query(
        "a.o",
        1,
        Some(Edns {
            size: 1232,
            version: 0,
        }),
    );
    let length = with_cookie.len();
    with_cookie[length - 1] = 12;
    with_cookie.extend([0, 10, 0, 8, 1, 2, 3, 4, 5, 6, 7, 8]);
    let mut signed = query("a.o", 16, None);
    Signer::request(key()).sign(&mut signed, NOW_S);
    let zone: DnsName = ZONE.parse().unwrap();
    let transfers =
        [Query::Soa, Query::Whole, Query::Changes(7)].map(|asked| incoming::query(&zone, [1, 2], asked));
    queries.extend([with_cookie, signed]);
    queries.extend(transfers);
    World {
        snapshot: common::zone(ZONE, &text),
        queries,
        text,
    }
}

fn check_answer(snapshot: &Snapshot, packet: &[u8]) -> u64 {
    let mut out = Vec::new();
    let mut seen = Vec::new();
    for (transport, most) in [(Transport::Udp, 1232), (Transport::Tcp, 65_535)] {
        let ask = Ask {
            may_recurse: false,
            transport,
            room: 0,
            cookies: Some(Cookies {
                current: &[1; 16],
                others: &[],
                now_s: 5000,
                client: [192, 0, 2, 1].into(),
            }),
            now_s: NOW_S,
            guest: None,
            elsewhere: Elsewhere::Unknown,
        };
        let (done, is_proven) = answer_to(snapshot, packet, &ask, &mut out);
        assert!(!is_proven, "a cookie was guessed");
        match done {
            Outcome::Silence => assert!(packet.len() < 12 || packet[2] & 0x80 != 0),
            Outcome::Reply { .. } => {
                assert!(out.len() >= 12 && out.len() <= most);
                assert_eq!((&out[..2], out[2] & 0x80), (&packet[..2], 0x80));
                show(&out);
                seen.push(outcome(kind_of(&out)));
                // Our own replies must not make `freshness` panic either.
                let _ = freshness(&out);
            }
        }
    }
    outcome(seen)
}

fn check_update(snapshot: &Snapshot, message: &[u8]) -> u64 {
    match Update::read(message) {
        Err(rcode) => rcode.into(),
        Ok(update) => {
            let names = update.names();
            let mut held: BTreeMap<DnsName, _> = names
                .into_iter()
                .map(|name| (name.clone(), snapshot.sets(name)))
                .collect();
            let checked = update.check(|name| snapshot.sets(name));
            let applied = update.apply(&mut held);
            let sets: usize = held.values().map(Vec::len).sum();
            outcome((checked, applied, held.len(), sets, update.changes().len()))
        }
    }
}

/// Returns seed UPDATE messages that cover each kind of prerequisite and each kind of change.
fn updates() -> Vec<Vec<u8>> {
    let record = |owner: &str, rtype: u16, class: u16, ttl: u32, data: &[u8]| {
        let mut record = query(owner, rtype, None).split_off(12);
        let at = record.len() - 2;
        record[at..].copy_from_slice(&class.to_be_bytes());
        record.extend(ttl.to_be_bytes());
        record.extend(u16::try_from(data.len()).unwrap().to_be_bytes());
        record.extend(data);
        record
    };
    let requisites = [
        record("a.o", 255, 255, 0, &[]),
        record("b.o", 255, 254, 0, &[]),
        record("a.o", 1, 255, 0, &[]),
        record("a.o", 1, 254, 0, &[]),
        record("a.o", 1, 1, 0, &[192, 0, 2, 1]),
    ];
    let changes = [
        record("a.o", 1, 1, 60, &[192, 0, 2, 1]),
        record("a.o", 1, 255, 0, &[]),
        record("a.o", 255, 255, 0, &[]),
        record("a.o", 1, 254, 0, &[192, 0, 2, 1]),
        record("m.o", 15, 1, 60, b"\0\x05\x01a\x01o\0"),
    ];
    let zone = query(ZONE, 6, None).split_off(12);
    let both = requisites.iter().zip(&changes).map(|(requisite, change)| {
        let header = [1, 2, 0x28, 0, 0, 1, 0, 1, 0, 1, 0, 0];
        [&header[..], &zone, requisite, change].concat()
    });
    let all = [1, 2, 0x28, 0, 0, 1, 0, 5, 0, 5, 0, 0];
    let all = [&all[..], &zone, &requisites.concat(), &changes.concat()].concat();
    both.chain([all]).collect()
}

fn check_signature(message: &[u8]) -> u64 {
    let key = key();
    match tsig::find(message) {
        Err(_) => 1,
        Ok(None) => 2,
        Ok(Some(request)) => {
            let known = (request.key() == key.name()).then_some(&key);
            match request.verify(known, NOW_S) {
                Err(_) => 3,
                Ok(Ok(_)) => 4,
                Ok(Err(refusal)) => {
                    let mut out = Vec::new();
                    tsig::refuse(message, &request, known, refusal, NOW_S, &mut out);
                    outcome(kind_of(&out))
                }
            }
        }
    }
}

/// Parses `message` as a reply from another server: as a zone transfer from a primary, and as an upstream's
/// answer to a forwarded query.
fn check_reply(zone: &DnsName, asked: &Asked, snapshot: &Snapshot, message: &[u8]) -> u64 {
    let mut seen = vec![outcome(incoming::serial_of(zone, [1, 2], message).is_ok())];
    for wanted in [Query::Whole, Query::Changes(7)] {
        let mut incoming = Incoming::new(zone.clone(), [1, 2], wanted);
        let taken = incoming.take(message);
        let copy = incoming.changes(snapshot);
        let names = copy
            .as_ref()
            .map(|copy| copy.as_ref().map(|copy| copy.names.iter().count()));
        seen.push(outcome((taken.is_ok(), names.ok())));
    }
    let answer = Answer::read(asked, [1, 2], message);
    if let Ok(answer) = &answer {
        let mut out = Vec::new();
        answer.write(&query("a.o", 1, None), 5, Transport::Udp, None, &mut out);
        assert!(out.len() <= 512);
        // Record data from an upstream is passed through even if it is invalid. Only the message framing must
        // be valid.
        let whole = Message::from_octets(&out[..]).unwrap();
        let (_, answers, authority, additional) = whole.sections().unwrap();
        for mut section in [answers, authority, additional] {
            assert!(section.all(|record| record.is_ok()));
        }
        seen.push(outcome((kind_of(&out), answer.leads_to(asked).is_some())));
    }
    let mut request = incoming::query(zone, [1, 2], Query::Whole);
    let mut signer = Signer::request(key());
    signer.sign(&mut request, NOW_S);
    assert!(Replies::to(&signer).check(message, NOW_S).is_err());
    outcome((seen, incoming::notified(message).is_some()))
}

/// Checks that any zone file that parses also round-trips.
fn check_text(text: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(text);
    let origin: DnsName = ZONE.parse().unwrap();
    match ZoneFile::read(&text, &origin) {
        // Hash the reason without the position, which differs for almost every input.
        Err(error) => outcome(
            error
                .to_string()
                .trim_start_matches(|c: char| !c.is_alphabetic())
                .get(..40),
        ),
        Ok(zone) => {
            let written = zone.write();
            assert_eq!(ZoneFile::read(&written, &origin).unwrap(), zone, "{written}");
            outcome((zone.names().len(), written.len() / 64))
        }
    }
}

#[test]
fn nothing_that_strangers_send_ends_or_fills_the_server() {
    let mut random = Random(test_env::seed(1));
    let World {
        snapshot,
        queries,
        text,
    } = world(&mut random);
    let apex: DnsName = ZONE.parse().unwrap();

    search("packet", &mut random, queries.clone(), |packet| {
        check_answer(&snapshot, packet)
    });
    search(
        "transfer query",
        &mut random,
        queries.clone(),
        |packet| match transfer::asked(packet) {
            Some(Ok(asked)) => match Transfer::start(snapshot.clone(), &asked, None, packet, NOW_S) {
                Ok(Some((mut transfer, mut changes))) => {
                    let mut out = Vec::new();
                    let mut messages = 0;
                    while transfer.next(&mut changes, 600, &mut out) {
                        messages += 1;
                        assert!(out.len() <= 65_535 && messages < 10_000);
                    }
                    outcome((transfer.kind() as u8, messages))
                }
                other => outcome(other.is_ok()),
            },
            other => outcome(other.is_some()),
        },
    );
    let signed = queries.iter().cloned().chain(updates()).map(|mut message| {
        Signer::request(key()).sign(&mut message, NOW_S);
        message
    });
    search("signature", &mut random, signed.collect(), check_signature);
    search("update", &mut random, updates(), |message| {
        check_update(&snapshot, message)
    });

    let mut replies = Vec::new();
    let asked = Asked::read(&query("a.o", 1, None)).unwrap();
    for query in &queries {
        let mut query = query.clone();
        query[..2].copy_from_slice(&[1, 2]);
        let mut out = Vec::new();
        flashdns_core::answer(&snapshot, &query, Transport::Tcp, &mut out);
        replies.push(out);
    }
    let whole = incoming::query(&apex, [1, 2], Query::Whole);
    let wanted = transfer::asked(&whole).unwrap().unwrap();
    let (mut transfer, mut changes) = Transfer::start(snapshot.clone(), &wanted, None, &whole, NOW_S)
        .unwrap()
        .unwrap();
    let mut out = Vec::new();
    while transfer.next(&mut changes, MAX_INPUT, &mut out) {
        replies.push(out.clone());
    }
    replies.retain(|reply| reply.len() >= 12);
    let empty = Snapshot::default();
    search("reply", &mut random, replies, |message| {
        check_reply(&apex, &asked, &empty, message)
    });

    let more = "$ORIGIN o.\n$TTL 1h\n@ IN SOA ns h ( 1 2 ; x\n 3 4 5 )\n a 5 TXT \"q\\\"\\065\" b\n\
                b SVCB 1 . alpn=h2 port=53 ipv4hint=192.0.2.1\nc LOC 51 30 12.7 N 0 7 39 W 10m\n\
                d CAA 0 issue \"x\"\ne TYPE65280 \\# 2 0a0b\n*.f DS 1 8 2 0A\n";
    let texts = [text, more.to_owned(), zone_text(&mut random, ZONE)];
    search(
        "zone file",
        &mut random,
        texts.map(String::into_bytes).to_vec(),
        check_text,
    );
}
