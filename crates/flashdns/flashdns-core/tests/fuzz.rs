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

use crate::common::{
    self, Edns, HEADER_LEN,
    codes::{A, ANY, CLASS_ANY, CLASS_IN, CLASS_NONE, MX, SOA, TXT},
    format_reply, is_response, query,
};
use crate::differential::zones::{Random, random_query, zone_text};
use domain::base::Message;
use flashdns_core::{
    DnsName, ExternalTarget, Outcome, QueryContext, Snapshot, Transport, answer_with_context,
    cookie::Cookies,
    forward::{ForwardQuery, UpstreamResponse},
    freshness,
    incoming::{self, InboundTransfer, Query},
    transfer::{self, Transfer},
    tsig::{self, Algorithm, Key, ReplyVerifier, Signer},
    update::Update,
    zonefile::ZoneFile,
};

/// Total run time of all fuzz targets, normally and under `./test --full`.
const RUN_TIME_S: u64 = 4;
const FULL_RUN_TIME_S: u64 = 600;
/// Number of inputs that are tried between two looks at the clock.
const INPUTS_PER_BATCH: usize = 64;
/// Outcomes whose lengths fall into the same bucket of this size count as one outcome.
const LENGTH_BUCKET_BYTES: usize = 64;
/// Maximum number of inputs in a target's corpus.
const MAX_CORPUS_SIZE: usize = 4096;
const MAX_INPUT_BYTES: usize = 16_384;
/// Maximum growth of resident memory per target. It allows for the corpus and for memory that the allocator
/// retains.
const MAX_GROWTH_BYTES: usize = 128 << 20;
/// The number of calls of [`fuzz_target`], which share the run time equally.
const TARGET_COUNT: u32 = 6;
const MESSAGE_ID: [u8; 2] = [1, 2];
const ZONE: &str = "o.";
const NOW_S: u64 = 1_800_000_000;
/// The serial from which the IXFR queries ask for changes.
const CLIENT_SERIAL: u32 = 7;

/// Guard that prints the target's name and the current input if the test panics.
struct PrintInputOnPanic<'i> {
    target: &'static str,
    input: &'i [u8],
}

impl Drop for PrintInputOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let hex: String = self.input.iter().map(|byte| format!("{byte:02x}")).collect();
            println!("{} of {} bytes: {hex}", self.target, self.input.len());
        }
    }
}

fn resident_bytes() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    // The second field is the number of resident pages.
    let pages: usize = text.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}

/// Applies up to eight random mutations to `input`. Some of them splice in bytes from `other`.
fn mutate(random: &mut Random, input: &mut Vec<u8>, other: &[u8]) {
    /// Boundary values, and bytes with a meaning in DNS: the header's length, type OPT, the longest label,
    /// and the start of a compression pointer.
    const INTERESTING_BYTES: [u8; 10] = [0, 1, 12, 0x29, 0x3f, 0x40, 0x7f, 0x80, 0xc0, 0xff];
    const MAX_SPAN_BYTES: usize = 64;
    let interesting_byte = |random: &mut Random| INTERESTING_BYTES[random.below(INTERESTING_BYTES.len())];

    for _ in 0..=random.below(8) {
        let start = random.below(input.len() + 1);
        let end = start + random.below(input.len() - start + 1).min(MAX_SPAN_BYTES);
        let has_byte_at_start = start < input.len();
        match random.below(8) {
            // Change one byte: flip a bit of it, replace it, or increment it.
            0 if has_byte_at_start => input[start] ^= 1 << random.below(8),
            1 if has_byte_at_start => input[start] = interesting_byte(random),
            2 if has_byte_at_start => input[start] = input[start].wrapping_add(1),
            // Delete the span.
            3 => drop(input.drain(start..end)),
            4 => input.truncate(start),
            5 => {
                let duplicate = input[start..end].to_vec();
                input.splice(start..start, duplicate);
            }
            // Replace the span with a span of `other`.
            6 => {
                let from = random.below(other.len() + 1);
                let to = from + random.below(other.len() - from + 1).min(MAX_SPAN_BYTES);
                input.splice(start..end, other[from..to].iter().copied());
            }
            _ => input.insert(start, interesting_byte(random)),
        }
    }
    input.truncate(MAX_INPUT_BYTES);
}

/// Fuzzes one target until its share of the run time is used up. `run` returns a coarse hash of the outcome,
/// which takes the place of coverage feedback.
fn fuzz_target(
    name: &'static str,
    random: &mut Random,
    mut corpus: Vec<Vec<u8>>,
    run: impl Fn(&[u8]) -> u64,
) {
    let seconds = test_env::size(RUN_TIME_S, FULL_RUN_TIME_S);
    let deadline = Instant::now() + Duration::from_secs(seconds) / TARGET_COUNT;
    let mut seen_outcomes: HashSet<u64> = corpus.iter().map(|input| run(input)).collect();
    let resident_before = resident_bytes();
    let mut runs = 0;
    while Instant::now() < deadline {
        for _ in 0..INPUTS_PER_BATCH {
            let mut input = corpus[random.below(corpus.len())].clone();
            let other = random.below(corpus.len());
            mutate(random, &mut input, &corpus[other]);
            let guard = PrintInputOnPanic {
                target: name,
                input: &input,
            };
            let is_new = seen_outcomes.insert(run(&input));
            drop(guard);
            if is_new && corpus.len() < MAX_CORPUS_SIZE {
                corpus.push(input);
            }
            runs += 1;
        }
    }
    let growth = resident_bytes().saturating_sub(resident_before);
    println!(
        "{name}: {runs} inputs, {} outcomes, {} KiB more memory",
        seen_outcomes.len(),
        growth >> 10
    );
    assert!(runs > 100, "{name}: {runs} inputs only");
    assert!(growth < MAX_GROWTH_BYTES, "{name}: {growth} bytes more");
}

fn hash_outcome(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Classifies a reply by its flags, section counts and approximate length.
fn reply_shape(reply: &[u8]) -> (Option<&[u8]>, usize) {
    let header_without_id = reply.get(2..HEADER_LEN);
    (header_without_id, reply.len() / LENGTH_BUCKET_BYTES)
}

fn key() -> Arc<Key> {
    let algorithm = Algorithm::from_name("hmac-sha256").unwrap();
    Arc::new(Key::new("k.".parse().unwrap(), algorithm, &[7; 32]))
}

/// A random zone, and valid queries for it that seed the corpus.
struct Fixture {
    snapshot: Snapshot,
    queries: Vec<Vec<u8>>,
    /// The zone file of `snapshot`.
    text: String,
}

fn fixture(random: &mut Random) -> Fixture {
    let text = zone_text(random, ZONE);
    let mut queries: Vec<Vec<u8>> = (0..64)
        .map(|id| random_query(random, ZONE, id))
        .map(|(_, _, packet)| packet)
        .collect();
    // Add a query with a cookie. Its empty OPT record grows by 12 bytes: the option's code (10), its length
    // (8) and the cookie.
    let mut with_cookie = query("a.o", A, Some(Edns::DEFAULT));
    let rdlength_offset = with_cookie.len() - 1;
    with_cookie[rdlength_offset] = 12;
    with_cookie.extend([0, 10, 0, 8, 1, 2, 3, 4, 5, 6, 7, 8]);
    let mut signed = query("a.o", TXT, None);
    Signer::request(key()).sign(&mut signed, NOW_S);
    let zone: DnsName = ZONE.parse().unwrap();
    let transfers = [Query::Soa, Query::Axfr, Query::Ixfr(CLIENT_SERIAL)]
        .map(|kind| incoming::encode_query(&zone, MESSAGE_ID, kind));
    queries.extend([with_cookie, signed]);
    queries.extend(transfers);
    Fixture {
        snapshot: common::zone(ZONE, &text),
        queries,
        text,
    }
}

// Each `check_` function below is a fuzz target. It asserts what must hold for any input, and returns a
// number that only tells its outcomes apart.

fn check_answer(snapshot: &Snapshot, packet: &[u8]) -> u64 {
    let mut out = Vec::new();
    let mut outcomes = Vec::new();
    for (transport, max_len) in [(Transport::Udp, 1232), (Transport::Tcp, 65_535)] {
        let context = QueryContext {
            may_sign: true,
            may_recurse: false,
            prefetched: None,
            client_address: [192, 0, 2, 1].into(),
            server_id: Some(b"ns1"),
            transport,
            reserved_bytes: 0,
            cookies: Some(Cookies {
                current: &[1; 16],
                others: &[],
                now_s: 5000,
                client: [192, 0, 2, 1].into(),
            }),
            now_s: NOW_S,
            guest: None,
            external_target: ExternalTarget::Unavailable,
        };
        let answer = answer_with_context(snapshot, packet, &context, &mut out);
        let result = answer.outcome;
        assert!(!answer.has_valid_cookie, "a cookie was guessed");
        match result {
            Outcome::NoReply => assert!(packet.len() < HEADER_LEN || is_response(packet)),
            Outcome::Reply { .. } => {
                assert!(out.len() >= HEADER_LEN && out.len() <= max_len);
                assert_eq!(out[..2], packet[..2], "the ID is echoed");
                assert!(is_response(&out));
                // Formatting panics if the independent parser cannot read the reply.
                format_reply(&out);
                outcomes.push(hash_outcome(reply_shape(&out)));
                // Our own replies must not make `freshness` panic either.
                let _ = freshness(&out);
            }
        }
    }
    hash_outcome(outcomes)
}

fn check_transfer_query(snapshot: &Snapshot, packet: &[u8]) -> u64 {
    const NOT_STARTED: u64 = 1;
    const BAD_REQUEST: u64 = 2;

    let request = match transfer::parse_request(packet) {
        None => return NOT_STARTED,
        Some(Err(_)) => return BAD_REQUEST,
        Some(Ok(request)) => request,
    };
    let journal_steps = None;
    let started = Transfer::start(snapshot.clone(), &request, journal_steps, packet, NOW_S);
    let (mut transfer, mut changes) = match started {
        Err(_) => return NOT_STARTED,
        // The snapshot has no such zone.
        Ok(None) => return BAD_REQUEST,
        Ok(Some(started)) => started,
    };
    let mut out = Vec::new();
    let mut messages = 0;
    let max_message_bytes = 600;
    while transfer.next(&mut changes, max_message_bytes, &mut out) {
        messages += 1;
        assert!(out.len() <= 65_535 && messages < 10_000);
    }
    hash_outcome((transfer.kind() as u8, messages))
}

fn check_update(snapshot: &Snapshot, message: &[u8]) -> u64 {
    match Update::read(message) {
        Err(rcode) => rcode.into(),
        Ok(update) => {
            let names = update.names();
            let mut records: BTreeMap<DnsName, _> = names
                .into_iter()
                .map(|name| (name.clone(), snapshot.sets(name)))
                .collect();
            let checked = update.check(|name| snapshot.sets(name));
            let applied = update.apply(&mut records);
            let sets: usize = records.values().map(Vec::len).sum();
            hash_outcome((checked, applied, records.len(), sets, update.changes().len()))
        }
    }
}

/// Returns seed UPDATE messages that cover each kind of prerequisite and each kind of change.
fn seed_updates() -> Vec<Vec<u8>> {
    let record = |owner: &str, rtype: u16, class: u16, ttl: u32, data: &[u8]| {
        // A record starts like a question: owner, type and class. Take a question and replace its class.
        let mut record = query(owner, rtype, None).split_off(HEADER_LEN);
        let class_offset = record.len() - 2;
        record[class_offset..].copy_from_slice(&class.to_be_bytes());
        record.extend(ttl.to_be_bytes());
        record.extend(u16::try_from(data.len()).unwrap().to_be_bytes());
        record.extend(data);
        record
    };
    let prerequisites = [
        record("a.o", ANY, CLASS_ANY, 0, &[]),          // The name exists.
        record("b.o", ANY, CLASS_NONE, 0, &[]),         // The name does not exist.
        record("a.o", A, CLASS_ANY, 0, &[]),            // The set exists.
        record("a.o", A, CLASS_NONE, 0, &[]),           // The set does not exist.
        record("a.o", A, CLASS_IN, 0, &[192, 0, 2, 1]), // The set has this record.
    ];
    let changes = [
        record("a.o", A, CLASS_IN, 60, &[192, 0, 2, 1]), // Add a record.
        record("a.o", A, CLASS_ANY, 0, &[]),             // Delete a set.
        record("a.o", ANY, CLASS_ANY, 0, &[]),           // Delete a name.
        record("a.o", A, CLASS_NONE, 0, &[192, 0, 2, 1]), // Delete a record.
        record("m.o", MX, CLASS_IN, 60, b"\0\x05\x01a\x01o\0"), // Add `MX 5 a.o.`, whose data has a name.
    ];

    // The ID, opcode UPDATE, one zone, `count` prerequisites, `count` changes and no additional records.
    let header = |count: u8| [1, 2, 0x28, 0, 0, 1, 0, count, 0, count, 0, 0];
    let zone = query(ZONE, SOA, None).split_off(HEADER_LEN);

    // One message for each pair of a prerequisite and a change, and one with all five pairs.
    let mut messages = Vec::new();
    for (prerequisite, change) in prerequisites.iter().zip(&changes) {
        messages.push([&header(1)[..], &zone, prerequisite, change].concat());
    }
    messages.push([&header(5)[..], &zone, &prerequisites.concat(), &changes.concat()].concat());
    messages
}

fn check_signature(message: &[u8]) -> u64 {
    const MALFORMED_MESSAGE: u64 = 1;
    const UNSIGNED: u64 = 2;
    const MALFORMED_MAC: u64 = 3;
    const VERIFIED: u64 = 4;

    let key = key();
    let request = match tsig::find(message) {
        Err(_) => return MALFORMED_MESSAGE,
        Ok(None) => return UNSIGNED,
        Ok(Some(request)) => request,
    };
    let server_key = if request.key() == key.name() {
        Some(&key)
    } else {
        None
    };
    match request.verify(server_key, NOW_S) {
        Err(_) => MALFORMED_MAC,
        Ok(Ok(_)) => VERIFIED,
        Ok(Err(refusal)) => {
            let mut out = Vec::new();
            tsig::refuse(message, &request, server_key, refusal, NOW_S, &mut out);
            hash_outcome(reply_shape(&out))
        }
    }
}

/// Parses `message` as a reply from another server: as a zone transfer from a primary, and as an upstream's
/// answer to a forwarded query.
fn check_reply(zone: &DnsName, forwarded_query: &ForwardQuery, snapshot: &Snapshot, message: &[u8]) -> u64 {
    // As a primary's reply to an SOA query, an AXFR and an IXFR.
    let is_soa_reply = incoming::parse_soa_reply(zone, MESSAGE_ID, message).is_ok();
    let mut outcomes = vec![hash_outcome(is_soa_reply)];
    for kind in [Query::Axfr, Query::Ixfr(CLIENT_SERIAL)] {
        let mut incoming = InboundTransfer::new(zone.clone(), MESSAGE_ID, kind);
        let is_accepted = incoming.push_message(message).is_ok();
        let outcome = match incoming.changes(snapshot) {
            Err(_) => hash_outcome((is_accepted, "failed")),
            Ok(None) => hash_outcome((is_accepted, "up to date")),
            Ok(Some(delta)) => {
                let changed_names = delta.names.iter().count();
                hash_outcome((is_accepted, changed_names))
            }
        };
        outcomes.push(outcome);
    }

    // As an upstream's answer, which is then passed on to a client without EDNS.
    let answer = UpstreamResponse::read(forwarded_query, MESSAGE_ID, message);
    if let Ok(answer) = &answer {
        let mut out = Vec::new();
        let age_s = 5;
        answer.write(
            &query("a.o", A, None),
            age_s,
            Transport::Udp,
            None,
            None,
            &mut out,
        );
        assert!(out.len() <= 512);
        // Record data from an upstream is passed through even if it is invalid. Only the message framing must
        // be valid.
        let parsed = Message::from_octets(&out[..]).unwrap();
        let (_, answers, authority, additional) = parsed.sections().unwrap();
        for mut section in [answers, authority, additional] {
            assert!(section.all(|record| record.is_ok()));
        }
        outcomes.push(hash_outcome((
            reply_shape(&out),
            answer.unresolved_target(forwarded_query).is_some(),
        )));
    }

    // As the reply to a signed request. No mutation may produce a valid signature.
    let mut request = incoming::encode_query(zone, MESSAGE_ID, Query::Axfr);
    let mut signer = Signer::request(key());
    signer.sign(&mut request, NOW_S);
    assert!(ReplyVerifier::new(&signer).check(message, NOW_S).is_err());
    hash_outcome((outcomes, incoming::parse_notify(message).is_some()))
}

/// Checks that any zone file that parses also round-trips.
fn check_zone_file(text: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(text);
    let origin: DnsName = ZONE.parse().unwrap();
    match ZoneFile::read(&text, &origin) {
        // Classify an error by 40 bytes of its message, from the first letter on.
        Err(error) => {
            let message = error.to_string();
            let from_first_letter = message.trim_start_matches(|c: char| !c.is_alphabetic());
            hash_outcome(from_first_letter.get(..40))
        }
        Ok(zone) => {
            let written = zone.write();
            assert_eq!(ZoneFile::read(&written, &origin).unwrap(), zone, "{written}");
            hash_outcome((zone.names().len(), written.len() / LENGTH_BUCKET_BYTES))
        }
    }
}

#[test]
fn untrusted_input_causes_no_panic_or_unbounded_memory_growth() {
    let mut random = Random(test_env::seed(1));
    let Fixture {
        snapshot,
        queries,
        text,
    } = fixture(&mut random);
    let apex: DnsName = ZONE.parse().unwrap();

    fuzz_target("packet", &mut random, queries.clone(), |packet| {
        check_answer(&snapshot, packet)
    });
    fuzz_target("transfer query", &mut random, queries.clone(), |packet| {
        check_transfer_query(&snapshot, packet)
    });
    let signed = queries.iter().cloned().chain(seed_updates()).map(|mut message| {
        Signer::request(key()).sign(&mut message, NOW_S);
        message
    });
    fuzz_target("signature", &mut random, signed.collect(), check_signature);
    fuzz_target("update", &mut random, seed_updates(), |message| {
        check_update(&snapshot, message)
    });

    let forwarded_query = ForwardQuery::read(&query("a.o", A, None)).unwrap();
    let replies = seed_replies(&snapshot, &apex, &queries);
    let empty_secondary = Snapshot::default();
    fuzz_target("reply", &mut random, replies, |message| {
        check_reply(&apex, &forwarded_query, &empty_secondary, message)
    });

    // Syntax and types that the generated zones lack.
    let extra_zone_text = "\
        $ORIGIN o.\n\
        $TTL 1h\n\
        @ IN SOA ns h ( 1 2 ; x\n 3 4 5 )\n a 5 TXT \"q\\\"\\065\" b\n\
        b SVCB 1 . alpn=h2 port=53 ipv4hint=192.0.2.1\n\
        c LOC 51 30 12.7 N 0 7 39 W 10m\n\
        d CAA 0 issue \"x\"\n\
        e TYPE65280 \\# 2 0a0b\n\
        *.f DS 1 8 2 0A\n";
    let texts = [text, extra_zone_text.to_owned(), zone_text(&mut random, ZONE)];
    fuzz_target(
        "zone file",
        &mut random,
        texts.map(String::into_bytes).to_vec(),
        check_zone_file,
    );
}

/// FlashDNS's own replies and transfer messages seed the parsers of other servers' replies.
fn seed_replies(snapshot: &Snapshot, apex: &DnsName, queries: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut replies = Vec::new();

    for query in queries {
        let mut query = query.clone();
        query[..2].copy_from_slice(&MESSAGE_ID);
        let mut out = Vec::new();
        flashdns_core::answer(snapshot, &query, Transport::Tcp, &mut out);
        replies.push(out);
    }
    let axfr_query = incoming::encode_query(apex, MESSAGE_ID, Query::Axfr);
    let axfr_request = transfer::parse_request(&axfr_query).unwrap().unwrap();
    let journal_steps = None;
    let (mut transfer, mut changes) =
        Transfer::start(snapshot.clone(), &axfr_request, journal_steps, &axfr_query, NOW_S)
            .unwrap()
            .unwrap();
    let mut out = Vec::new();
    while transfer.next(&mut changes, MAX_INPUT_BYTES, &mut out) {
        replies.push(out.clone());
    }
    replies.retain(|reply| reply.len() >= HEADER_LEN);
    replies
}
