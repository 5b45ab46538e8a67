//! Tests of TSIG signatures, zone transfers, dynamic updates and forwarding, with both valid and malformed
//! messages.

use std::{collections::BTreeMap, sync::Arc};

use crate::common::{
    self,
    codes::{
        A, AAAA, ANY, AXFR, CLASS_ANY, CLASS_CH, CLASS_HS, CLASS_IN, CLASS_NONE, CNAME, IXFR, MX, PTR, SOA,
    },
    format_reply, load, query, rcode_of,
};
use flashdns_core::{
    Catalog, DnsName, Host, RrSet, Rtype, Snapshot, Transport, ZoneRows, answer,
    forward::{Cache, ForwardQuery as ForwardedQuery, UpstreamResponse, UpstreamResponseError},
    incoming::{self, InboundTransfer, IncomingError, Query, ZoneDelta},
    journal::{Journal, JournalStep},
    primary::Primaries,
    secondary::SecondaryTree,
    transfer::{self, Transfer, TransferKind, TransferRequest},
    tsig::{self, Algorithm, Key, Refusal, ReplyError, ReplyVerifier, Signer},
    update::{Update, is_update, rcode},
};
use proptest::{collection::vec, prelude::*};

const MESSAGE_ID: [u8; 2] = [7, 7];
const ZONE: &str = "example.";
const TEXT: &str = "@ 60 SOA ns h 5 1 2 3 4\n@ 60 NS ns\nns 60 A 192.0.2.1\n*.w 60 MX 10 Mail\nc 60 CNAME ns\n\
    sub 60 NS a.sub\na.sub 60 A 192.0.2.2\nt 60 TXT \"x\"\nd 60 DNAME ns\n";

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

fn key(algorithm: Algorithm) -> Arc<Key> {
    Arc::new(Key::new(name("k.example"), algorithm, b"a secret of some length"))
}

/// Builds an IXFR query for the changes since `serial`.
fn ixfr(serial: u32) -> Vec<u8> {
    let mut message = query(ZONE, IXFR, None);

    // One authority record: an SOA of the queried zone, whose RDATA is zero except for the serial.
    message[9] = 1;
    message.extend(b"\xc0\x0c\0\x06\0\x01\0\0\0\0\0\x16\0\0");
    message.extend(serial.to_be_bytes());
    message.extend([0; 16]);
    message
}

/// All records of a transfer, in order.
fn records(transfer: &mut Transfer, changes: &mut Option<transfer::Changes>, limit: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut message = Vec::new();
    while transfer.next(changes, limit, &mut message) {
        assert!(message.len() <= limit);
        let message_lines = format_answer_section(&message);
        assert!(!message_lines.is_empty());
        lines.extend(message_lines);
    }
    lines
}

fn format_answer_section(message: &[u8]) -> Vec<String> {
    use domain::{
        base::Message,
        base::zonefile_fmt::{DisplayKind, ZonefileFmt},
        rdata::AllRecordData,
    };
    let message = Message::from_octets(message).unwrap();
    let records = message.answer().unwrap();
    let lines = records.map(|record| {
        let record = record.unwrap().to_any_record::<AllRecordData<_, _>>().unwrap();
        let data = record.data().display_zonefile(DisplayKind::Simple);
        format!(
            "{} {} {} {data}",
            record.owner(),
            record.ttl().as_secs(),
            record.rtype()
        )
    });
    lines.collect()
}

fn is_soa(line: &&String) -> bool {
    line.contains(" SOA ")
}

#[test]
fn axfr_has_every_record_between_two_soas() {
    let mut catalog = Catalog::new();
    load(&mut catalog, ZONE, TEXT);
    load(
        &mut catalog,
        "inner.example.",
        "@ 60 SOA ns h 5 1 2 3 4\n@ 60 NS ns.example.\nx 60 A 192.0.2.9\n",
    );
    load(&mut catalog, "xample.", "@ 60 SOA ns h 5 1 2 3 4\n@ 60 NS ns\n");
    let snapshot = catalog.snapshot(77);
    let question = query(ZONE, AXFR, None);
    let request = transfer::parse_request(&question).unwrap().unwrap();
    assert_eq!(&request.zone, &name(ZONE));
    assert_eq!(request.client_serial, None);
    for limit in [200, 65_535] {
        let (mut transfer, mut changes) = Transfer::start(snapshot.clone(), &request, None, &question, 0)
            .unwrap()
            .unwrap();
        assert_eq!(transfer.kind(), TransferKind::Full);
        let mut lines = records(&mut transfer, &mut changes, limit);
        assert!(lines[0].contains("SOA ns.example. h.example. 77 "));
        assert!(lines.last() == lines.first());
        lines.pop();
        lines.sort();
        assert_eq!(
            lines,
            [
                "*.w.example 60 MX 10 Mail.example.",
                "a.sub.example 60 A 192.0.2.2",
                "c.example 60 CNAME ns.example.",
                "d.example 60 DNAME ns.example.",
                "example 60 NS ns.example.",
                "example 60 SOA ns.example. h.example. 77 1 2 3 4",
                "inner.example 60 NS ns.example.",
                "ns.example 60 A 192.0.2.1",
                "sub.example 60 NS a.sub.example.",
                "t.example 60 TXT \"x\"",
            ]
        );
    }
    for zone in ["w.example.", "example.com.", "."] {
        let request = TransferRequest {
            zone: name(zone),
            client_serial: None,
        };
        assert!(
            Transfer::start(snapshot.clone(), &request, None, &question, 0)
                .unwrap()
                .is_none(),
            "{zone}"
        );
    }
}

fn sample_sets(choice: u8) -> Vec<RrSet> {
    let set = |rtype, ttl_s, rdata: &[u8]| RrSet::new(rtype, ttl_s, vec![rdata.into()]).unwrap();
    match choice % 5 {
        0 => vec![],
        1 => vec![set(Rtype::A, 60, &[192, 0, 2, choice])],
        2 => vec![
            set(Rtype::A, 61, &[192, 0, 2, 1]),
            set(Rtype::TXT, 5, &[1, choice]),
        ],
        3 => vec![set(Rtype::CNAME, 5, b"\x01a\0")],
        _ => vec![set(Rtype::NS, 5, b"\x02ns\x07example\0")],
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Applying an IXFR to the old zone as RFC 1995 describes yields the new zone.
    #[test]
    fn ixfr_transforms_the_old_zone_into_the_new_one(
        edits in vec((0..12_u8, any::<u8>()), 1..40),
        from in 0..40_usize,
        limit in prop_oneof![Just(200), Just(65_535)],
    ) {
        let mut catalog = Catalog::new();
        load(&mut catalog, ZONE, TEXT);
        catalog.track_changes(true);
        let mut journal = Journal::default();
        journal.restart(Some(100));
        let question = query(ZONE, AXFR, None);
        let request = TransferRequest { zone: name(ZONE), client_serial: None };
        let axfr_lines = |catalog: &Catalog, serial| {
            let (mut transfer, mut changes) =
                Transfer::start(catalog.snapshot(serial), &request, None, &question, 0).unwrap().unwrap();
            let mut lines = records(&mut transfer, &mut changes, 65_535);
            lines.remove(0);
            lines.sort();
            lines
        };

        // Record the full zone after each edit.
        let mut states = vec![axfr_lines(&catalog, 100)];
        let mut serial = 100;
        for (name_index, choice) in edits {
            serial += 1;
            catalog.set_records(&name(&format!("n{name_index}.example")), sample_sets(choice));
            journal.push(catalog.take_changes(serial.into()));
            states.push(axfr_lines(&catalog, serial));
        }

        // Request an IXFR from one of those versions.
        let from = from % states.len();
        let old = 100 + u32::try_from(from).unwrap();
        let message = ixfr(old);
        let request = transfer::parse_request(&message).unwrap().unwrap();
        prop_assert_eq!(request.client_serial, Some(old));
        let steps = journal.between(old, serial);
        prop_assert!(steps.is_some());
        let (mut transfer, mut changes) =
            Transfer::start(catalog.snapshot(serial), &request, steps, &message, 0).unwrap().unwrap();
        let lines = records(&mut transfer, &mut changes, limit);
        if old == serial {
            prop_assert_eq!(transfer.kind(), TransferKind::UpToDate);
            prop_assert_eq!(lines.len(), 1);
            return Ok(());
        }
        prop_assert_eq!(transfer.kind(), TransferKind::Incremental);
        let new_soa = lines[0].clone();
        prop_assert_eq!(lines.last(), Some(&new_soa));

        // Apply it to that version. Each SOA switches between deleting and adding.
        let mut state = states[from].clone();
        let mut deleting = false;
        for line in &lines[1..lines.len() - 1] {
            if is_soa(&line) {
                deleting = !deleting;
            }
            if deleting {
                let at = state.iter().position(|existing| existing == line);
                prop_assert!(at.is_some(), "deleted record {} does not exist", line);
                state.remove(at.unwrap());
            } else {
                prop_assert!(!state.contains(line), "added record {} already exists", line);
                state.push(line.clone());
            }
        }
        state.sort();
        prop_assert_eq!(&state, states.last().unwrap());
    }
}

const SIGNED_AT_S: u64 = 1_000_000;
const MAX_SKEW_S: u64 = 300;

#[test]
fn tsig_verifies_only_unmodified_messages_within_the_time_window() {
    for algorithm in Algorithm::ALL {
        let key = key(algorithm);
        let plain = query("ns.example", A, Some(common::Edns::DEFAULT));
        let mut signed = plain.clone();
        Signer::request(key.clone()).sign(&mut signed, SIGNED_AT_S);
        assert!(signed.len() - plain.len() <= key.max_signature_len());
        assert!(tsig::may_be_signed(&signed));
        assert!(!tsig::may_be_signed(&plain));
        let request = tsig::find(&signed).unwrap().unwrap();
        assert_eq!(request.key(), key.name());
        let verify = |now_s| request.verify(Some(&key), now_s).unwrap();
        let mut signer = verify(SIGNED_AT_S + MAX_SKEW_S).unwrap();
        assert_eq!(
            verify(SIGNED_AT_S + MAX_SKEW_S + 1).unwrap_err(),
            Refusal::BadTime
        );
        assert_eq!(
            verify(SIGNED_AT_S - MAX_SKEW_S - 1).unwrap_err(),
            Refusal::BadTime
        );
        assert_eq!(
            request.verify(None, SIGNED_AT_S).unwrap().unwrap_err(),
            Refusal::BadKey
        );

        let others = Algorithm::ALL.into_iter().filter(|other| *other != algorithm);
        for other in others {
            let other = Arc::new(Key::new(key.name().clone(), other, b"x"));
            assert_eq!(
                request.verify(Some(&other), SIGNED_AT_S).unwrap().unwrap_err(),
                Refusal::BadKey
            );
        }

        check_bit_flips_are_detected(&signed, &key, algorithm);
        // Identical replies get different signatures, because each MAC covers the previous one.
        let mut catalog = Catalog::new();
        load(&mut catalog, ZONE, TEXT);
        let mut reply = Vec::new();
        answer(&catalog.snapshot(1), &signed, Transport::Udp, &mut reply);
        let mut first = reply.clone();
        signer.sign(&mut first, SIGNED_AT_S);
        let mut second = reply.clone();
        signer.sign(&mut second, SIGNED_AT_S);
        assert_ne!(first, second);
        assert!(format_reply(&first).starts_with("NOERROR"));
        let mut refused = Vec::new();
        tsig::refuse(
            &signed,
            &request,
            Some(&key),
            Refusal::BadTime,
            2_000_000,
            &mut refused,
        );
        assert_eq!(rcode_of(&refused), rcode::NOTAUTH);
        assert!(tsig::find(&refused).unwrap().is_some());
    }
}

/// Flipping any bit must invalidate the signature, except in the message ID, which forwarders rewrite.
fn check_bit_flips_are_detected(signed: &[u8], key: &Arc<Key>, algorithm: Algorithm) {
    for bit in HEADER_ID.end * 8..signed.len() * 8 {
        let mut changed = signed.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        // If the key name changed, the server would look up a different key.
        if let Ok(Some(request)) = tsig::find(&changed) {
            let verifies =
                request.key() == key.name() && matches!(request.verify(Some(key), SIGNED_AT_S), Ok(Ok(_)));
            // Names are compared case-insensitively.
            let is_case_change = changed.eq_ignore_ascii_case(signed);
            assert!(!verifies || is_case_change, "bit {bit} of {algorithm:?}");
        }
    }
}

/// Builds an UPDATE message from encoded prerequisite and change records.
fn update(prerequisites: &[&[u8]], changes: &[&[u8]]) -> Vec<u8> {
    // The ID, opcode UPDATE and a zone count of one.
    let mut message = vec![0xbe, 0xef, 0x28, 0, 0, 1];
    for records in [prerequisites, changes] {
        message.extend(u16::try_from(records.len()).unwrap().to_be_bytes());
    }
    // An additional count of zero, then the zone section: `example. SOA IN`.
    message.extend(b"\0\0\x07example\0\0\x06\0\x01");
    message.extend(prerequisites.concat());
    message.extend(changes.concat());
    message
}

/// Encodes a record for `label` in the zone, or for the apex if `label` is empty.
fn record(label: &str, rtype: u16, class: u16, ttl_s: u32, data: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    if !label.is_empty() {
        record.push(u8::try_from(label.len()).unwrap());
        record.extend(label.as_bytes());
    }
    record.extend([0xc0, 12]); // A compression pointer to the zone's name.
    record.extend(rtype.to_be_bytes());
    record.extend(class.to_be_bytes());
    record.extend(ttl_s.to_be_bytes());
    record.extend(u16::try_from(data.len()).unwrap().to_be_bytes());
    record.extend(data);
    record
}

/// Parses an update, and returns the response code that results.
fn parsing_rcode(prerequisites: &[&[u8]], changes: &[&[u8]]) -> u16 {
    let message = update(prerequisites, changes);
    assert!(is_update(&message));
    Update::read(&message).err().unwrap_or(rcode::NOERROR)
}

#[test]
fn prerequisites_are_parsed_according_to_rfc_2136() {
    let address: &[u8] = &[192, 0, 2, 1];
    let no_data: &[u8] = &[];

    for (rtype, class, ttl_s, data, code) in [
        (ANY, CLASS_ANY, 0, no_data, rcode::NOERROR),  // The name exists.
        (ANY, CLASS_NONE, 0, no_data, rcode::NOERROR), // The name does not exist.
        (A, CLASS_ANY, 0, no_data, rcode::NOERROR),    // The set exists.
        (A, CLASS_IN, 0, address, rcode::NOERROR),     // The set has this record.
        (A, CLASS_IN, 5, address, rcode::FORMERR),     // The TTL must be 0.
        (A, CLASS_ANY, 0, address, rcode::FORMERR),    // Class ANY takes no data.
        (A, CLASS_CH, 0, no_data, rcode::FORMERR),     // Unsupported class.
        (A, CLASS_IN, 0, &address[..3], rcode::FORMERR), // Truncated address.
        (ANY, CLASS_IN, 0, address, rcode::FORMERR),   // No record has type ANY.
    ] {
        let prerequisite = record("x", rtype, class, ttl_s, data);
        assert_eq!(
            parsing_rcode(&[&prerequisite], &[]),
            code,
            "{rtype} {class} {ttl_s} {data:?}"
        );
    }
}

#[test]
fn updates_are_parsed_according_to_rfc_2136() {
    let address: &[u8] = &[192, 0, 2, 1];
    let no_data: &[u8] = &[];
    for (rtype, class, ttl_s, data, code) in [
        (A, CLASS_IN, 60, address, rcode::NOERROR),       // Add a record.
        (A, CLASS_ANY, 0, no_data, rcode::NOERROR),       // Delete a set.
        (ANY, CLASS_ANY, 0, no_data, rcode::NOERROR),     // Delete a name.
        (A, CLASS_NONE, 0, address, rcode::NOERROR),      // Delete a record.
        (ANY, CLASS_IN, 60, address, rcode::FORMERR),     // No record has type ANY.
        (AXFR, CLASS_IN, 60, address, rcode::FORMERR),    // No record has type AXFR.
        (A, CLASS_ANY, 1, no_data, rcode::FORMERR),       // A deletion's TTL must be 0.
        (A, CLASS_ANY, 0, address, rcode::FORMERR),       // Class ANY takes no data.
        (ANY, CLASS_NONE, 0, no_data, rcode::FORMERR),    // Deleting a record needs its type.
        (A, CLASS_NONE, 1, address, rcode::FORMERR),      // A deletion's TTL must be 0.
        (A, CLASS_HS, 0, address, rcode::FORMERR),        // Unsupported class.
        (A, CLASS_IN, 60, &address[..2], rcode::FORMERR), // Truncated address.
    ] {
        let change = record("x", rtype, class, ttl_s, data);
        assert_eq!(
            parsing_rcode(&[], &[&change]),
            code,
            "{rtype} {class} {ttl_s} {data:?}"
        );
    }

    // `x.com. 60 IN A 192.0.2.1`, which is outside the zone.
    let outside = b"\x01x\x03com\0\0\x01\0\x01\0\0\0\x3c\0\x04\xc0\0\x02\x01".to_vec();
    assert_eq!(parsing_rcode(&[], &[&outside]), rcode::NOTZONE);
}

#[test]
fn the_zone_section_of_an_update_needs_type_soa_and_class_in() {
    let read_with_zone = |rtype: u16, class: u16| {
        // An empty update ends with the zone's type and class.
        let mut message = update(&[], &[]);
        message.truncate(message.len() - 4);
        message.extend(rtype.to_be_bytes());
        message.extend(class.to_be_bytes());
        Update::read(&message)
    };
    assert_eq!(read_with_zone(A, CLASS_IN), Err(rcode::FORMERR));
    assert_eq!(read_with_zone(SOA, CLASS_CH), Err(rcode::NOTAUTH));
}

#[test]
fn updates_are_applied_according_to_rfc_2136() {
    let mut zone_records: BTreeMap<DnsName, Vec<RrSet>> = BTreeMap::new();

    // Returns the type, TTL and record count of each set at `x.example` after the changes.
    let mut apply = |changes: &[Vec<u8>]| {
        let changes: Vec<&[u8]> = changes.iter().map(Vec::as_slice).collect();
        let update = Update::read(&update(&[], &changes)).unwrap();
        update.apply(&mut zone_records).unwrap();
        let sets = zone_records.get(&name("x.example")).cloned().unwrap_or_default();
        sets.iter()
            .map(|set| (set.rtype().0, set.ttl_s(), set.rdatas().len()))
            .collect::<Vec<_>>()
    };
    let a_record = |last: u8, ttl_s| record("x", A, CLASS_IN, ttl_s, &[192, 0, 2, last]);
    let cname = |ttl_s, target: &[u8]| record("x", CNAME, CLASS_IN, ttl_s, target);
    assert_eq!(
        apply(&[a_record(1, 60), a_record(2, 61), a_record(1, 62)]),
        [(A, 62, 2)]
    );
    assert_eq!(
        apply(&[cname(5, b"\x01a\0")]),
        [(A, 62, 2)],
        "a CNAME is not added next to other records"
    );
    assert_eq!(
        apply(&[record("x", SOA, CLASS_IN, 5, b"\0\0aaaabbbbccccddddeeee")]),
        [(A, 62, 2)],
        "an SOA is not added below the apex"
    );
    assert_eq!(
        apply(&[record("x", A, CLASS_NONE, 0, &[192, 0, 2, 1])]),
        [(A, 62, 1)]
    );
    assert_eq!(
        apply(&[record("x", A, CLASS_NONE, 0, &[192, 0, 2, 9])]),
        [(A, 62, 1)]
    );
    // Names in record data are decompressed and compared case-insensitively.
    assert_eq!(
        apply(&[record("x", MX, CLASS_IN, 5, b"\0\x0a\x04Mail\xc0\x0c")]),
        [(A, 62, 1), (MX, 5, 1)]
    );
    assert_eq!(
        apply(&[record("x", MX, CLASS_NONE, 0, b"\0\x0a\x04mail\xc0\x0c")]),
        [(A, 62, 1)]
    );
    assert_eq!(
        apply(&[record("x", ANY, CLASS_ANY, 0, &[]), cname(5, b"\x01a\0")]),
        [(CNAME, 5, 1)]
    );
    assert_eq!(
        apply(&[a_record(1, 60)]),
        [(CNAME, 5, 1)],
        "no record is added next to a CNAME"
    );
    assert_eq!(
        apply(&[cname(7, b"\x01b\0")]),
        [(CNAME, 7, 1)],
        "a CNAME replaces the existing CNAME"
    );
    assert_eq!(apply(&[record("x", CNAME, CLASS_ANY, 0, &[])]), []);
}

/// The position of the signed message in [`valid_messages`].
const SIGNED_MESSAGE_INDEX: usize = 3;

/// Returns well-formed messages for the tests to mutate.
fn valid_messages() -> Vec<Vec<u8>> {
    let mut signed = update(
        &[&record("x", ANY, CLASS_NONE, 0, &[])],
        &[
            &record("x", MX, CLASS_IN, 60, b"\0\x0a\x04Mail\xc0\x0c"),
            &record("", ANY, CLASS_ANY, 0, &[]),
        ],
    );
    let mut messages = vec![ixfr(3), query(ZONE, AXFR, None), signed.clone()];
    Signer::request(key(Algorithm::Sha256)).sign(&mut signed, 1000);
    messages.push(signed);
    let mut cookie = query("ns.example", A, Some(common::Edns::DEFAULT));

    // Extend the empty OPT record with a cookie option (code 10) of 24 bytes.
    let rdlength_offset = cookie.len() - 1;
    cookie[rdlength_offset] = 28;
    cookie.extend(b"\0\x0a\0\x18");
    cookie.extend([1; 24]);
    messages.push(cookie);
    messages
}

/// The header's ID, which a forwarder may change: TSIG signs the original ID in its own record (RFC 8945, section 4.3.2).
const HEADER_ID: std::ops::Range<usize> = 0..2;

/// Whether the byte is a letter of the key's or the algorithm's name. TSIG signs these in lowercase (RFC 8945, section 4.3.3).
fn is_letter_of_tsig_name(signed: &[u8], offset: usize) -> bool {
    let names: [&[u8]; 2] = [b"\x01k\x07example\0", b"\x0bhmac-sha256\0"];
    let contains = |name: &[u8]| {
        let start = signed
            .windows(name.len())
            .rposition(|bytes| bytes == name)
            .unwrap();
        (start..start + name.len()).contains(&offset)
    };
    signed[offset].is_ascii_alphabetic() && names.into_iter().any(contains)
}

/// Whether this is the signed message, apart from its ID and the case of its TSIG record's names.
fn is_authentic(message: &[u8]) -> bool {
    let signed = &valid_messages()[SIGNED_MESSAGE_INDEX];
    let matches = |offset: usize| {
        message[offset] == signed[offset]
            || is_letter_of_tsig_name(signed, offset) && message[offset].eq_ignore_ascii_case(&signed[offset])
    };
    message.len() == signed.len() && (HEADER_ID.end..signed.len()).all(matches)
}

#[test]
fn a_signature_covers_every_bit_but_the_id_and_the_case_of_its_own_names() {
    let key = key(Algorithm::Sha256);
    let signed = &valid_messages()[SIGNED_MESSAGE_INDEX];
    for (offset, bit) in (0..signed.len()).flat_map(|offset| (0..8).map(move |bit| (offset, 1 << bit))) {
        let mut message = signed.clone();
        message[offset] ^= bit;
        let verifies = tsig::find(&message).ok().flatten().is_some_and(|request| {
            matches!(request.verify(Some(&key), 1000), Ok(Ok(_))) && request.key() == key.name()
        });
        let is_case_change = bit == 0x20 && is_letter_of_tsig_name(signed, offset);
        assert_eq!(
            verifies,
            is_case_change || HEADER_ID.contains(&offset),
            "byte {offset} of {}, bit {bit:#x}",
            signed.len()
        );
    }
}

/// Passes `message` through every parser that handles incoming requests, and checks that no forged signature
/// verifies.
fn process_untrusted(message: &[u8], snapshot: &Snapshot) {
    let key = key(Algorithm::Sha256);
    let mut out = Vec::new();
    if let Ok(Some(request)) = tsig::find(message) {
        let verdict = request.verify(Some(&key), 1000);
        let verifies = matches!(verdict, Ok(Ok(_))) && request.key() == key.name();
        assert!(!verifies || is_authentic(message), "a forged message verified");
        tsig::refuse(message, &request, Some(&key), Refusal::BadTime, 9, &mut out);
    }
    let _ = tsig::may_be_signed(message);
    if let Some(Ok(transfer_request)) = transfer::parse_request(message) {
        // The cheap check must agree with the parser. Long messages are exempt, and so are those whose name
        // starts with a compression pointer (a byte above 63 after the header).
        assert!(
            transfer::is_transfer_query(message)
                || message.len() > 300
                || message.get(12).is_some_and(|byte| *byte > 63)
        );
        if let Ok(Some((mut transfer, mut changes))) =
            Transfer::start(snapshot.clone(), &transfer_request, None, message, 0)
        {
            while transfer.next(&mut changes, 65_535, &mut out) {}
        }
    }
    if is_update(message) {
        let _ = Update::read(message).map(|update| update.apply(&mut BTreeMap::new()));
    }
    transfer::refuse(message, rcode::REFUSED, &mut out);
    answer(snapshot, message, Transport::Udp, &mut out);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn arbitrary_bytes_never_panic(
        message in vec(any::<u8>(), 0..200),
        message_index in 0..5_usize,
        flips in vec((any::<u16>(), any::<u8>()), 0..6),
        cut in any::<u16>(),
    ) {
        let mut catalog = Catalog::new();
        load(&mut catalog, ZONE, TEXT);
        let snapshot = catalog.snapshot(9);
        process_untrusted(&message, &snapshot);
        let mut mutated = valid_messages()[message_index].clone();
        for (at, bits) in flips {
            let at = usize::from(at) % mutated.len();
            mutated[at] ^= bits;
        }
        mutated.truncate(mutated.len() - usize::from(cut) % 8);
        process_untrusted(&mutated, &snapshot);
    }
}

#[test]
fn truncated_messages_and_compression_pointer_loops_are_handled() {
    let mut catalog = Catalog::new();
    load(&mut catalog, ZONE, TEXT);
    let snapshot = catalog.snapshot(9);
    for message in valid_messages() {
        for end in 0..message.len() {
            process_untrusted(&message[..end], &snapshot);
        }
    }

    // An update with 2000 changes, the first of which has an owner that points to itself.
    let mut pointer_loops = update(&[], &[]);
    pointer_loops[8..10].copy_from_slice(&2000_u16.to_be_bytes());
    let start = pointer_loops.len();
    for _ in 0..2000 {
        let at = u16::try_from(pointer_loops.len().min(0x3fff)).unwrap();
        pointer_loops.extend((0xc000 | at).to_be_bytes());
        pointer_loops.extend([0, 1, 0, 1, 0, 0, 0, 0, 0, 0]);
    }
    assert_eq!(Update::read(&pointer_loops), Err(rcode::FORMERR));
    // The parser follows only a bounded number of chained compression pointers.
    pointer_loops.truncate(start);
    pointer_loops[8..10].copy_from_slice(&[0, 1]);
    for step in 0..200_u16 {
        let target = if step == 0 {
            12
        } else {
            u16::try_from(start).unwrap() + 2 * (step - 1)
        };
        pointer_loops.extend((0xc000 | target).to_be_bytes());
    }
    process_untrusted(&pointer_loops, &snapshot);
}

/// Returns a signed AXFR query and its signer.
fn signed_query(key: &Arc<Key>) -> (Vec<u8>, Signer) {
    let mut message = incoming::encode_query(&name(ZONE), MESSAGE_ID, Query::Axfr);
    let mut signer = Signer::request(key.clone());
    signer.sign(&mut message, 1_000);
    (message, signer)
}

#[test]
fn signed_replies_verify_only_in_order() {
    let key = key(Algorithm::Sha256);
    let (query, request_signer) = signed_query(&key);
    let mut reply_signer = tsig::find(&query)
        .unwrap()
        .unwrap()
        .verify(Some(&key), 1_000)
        .unwrap()
        .unwrap();
    let mut plain = Vec::new();
    transfer::refuse(&query, rcode::NOERROR, &mut plain);
    let mut sign = |unsigned: &[u8]| {
        let mut message = unsigned.to_vec();
        reply_signer.sign(&mut message, 1_000);
        message
    };
    let first = sign(&plain);
    let second = sign(&plain);
    let mut replies = ReplyVerifier::new(&request_signer);
    assert!(!replies.is_covered());
    assert_eq!(replies.check(&plain, 1_000), Err(ReplyError::Unsigned));
    assert_eq!(replies.check(&first, 1_000), Ok(()));
    assert!(replies.is_covered());
    assert_eq!(replies.check(&second, 1_000), Ok(()));

    // Swapped or repeated replies are rejected.
    for (messages, outcome) in [
        ([&second, &first], Err(ReplyError::Signature)),
        ([&first, &first], Err(ReplyError::Signature)),
    ] {
        let mut replies = ReplyVerifier::new(&request_signer);
        let results = messages.map(|message| replies.check(message, 1_000));
        assert!(results.contains(&outcome), "{results:?}");
    }
    assert_eq!(
        ReplyVerifier::new(&request_signer).check(&first, 2_000),
        Err(ReplyError::Time)
    );
    // Intermediate messages may be unsigned, but the next signature must cover them. `second` does not.
    let mut replies = ReplyVerifier::new(&request_signer);
    replies.check(&first, 1_000).unwrap();
    replies.check(&plain, 1_000).unwrap();
    assert!(!replies.is_covered());
    assert_eq!(replies.check(&second, 1_000), Err(ReplyError::Signature));
    // The server's TSIG error reaches the client. BADKEY is code 17.
    let mut refused = Vec::new();
    let request = tsig::find(&query).unwrap().unwrap();
    tsig::refuse(&query, &request, None, Refusal::BadKey, 1_000, &mut refused);
    assert_eq!(
        ReplyVerifier::new(&request_signer).check(&refused, 1_000),
        Err(ReplyError::Refused(17))
    );
}

/// Runs an outgoing transfer of `source` and feeds its messages to a receiver, which is returned.
fn run_transfer(
    source: &Snapshot,
    kind: Query,
    steps: Option<Vec<Arc<JournalStep>>>,
    limit: usize,
) -> Result<InboundTransfer, IncomingError> {
    let query = incoming::encode_query(&name(ZONE), MESSAGE_ID, kind);
    let parsed = transfer::parse_request(&query).unwrap().unwrap();
    let (mut transfer, mut changes) = Transfer::start(source.clone(), &parsed, steps, &query, 0)
        .unwrap()
        .unwrap();
    let mut incoming = InboundTransfer::new(name(ZONE), MESSAGE_ID, kind);
    let mut message = Vec::new();
    let mut is_done = false;
    while transfer.next(&mut changes, limit, &mut message) {
        assert!(!is_done);
        is_done = incoming.push_message(&message)?;
    }
    assert!(is_done);
    Ok(incoming)
}

fn whole_zone(snapshot: &Snapshot) -> BTreeMap<DnsName, Vec<RrSet>> {
    let names = snapshot.names_within(&name(ZONE)).into_iter();
    let sorted = |name: &DnsName| {
        let mut sets = snapshot.sets(name);
        sets.retain(|set| set.rtype() != Rtype::SOA);
        sets.sort_by_key(RrSet::rtype);
        sets
    };
    names.map(|name| (name.clone(), sorted(&name))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// After an AXFR followed by an IXFR, the secondary's copy equals the primary's zone.
    #[test]
    fn a_copy_follows_its_primary(
        edits in vec((0..12_u8, any::<u8>()), 1..40),
        from in 0..40_usize,
        limit in prop_oneof![Just(200), Just(65_535)],
    ) {
        let mut catalog = Catalog::new();
        load(&mut catalog, ZONE, TEXT);
        catalog.track_changes(true);
        let mut journal = Journal::default();
        let mut serial = 100;
        journal.restart(Some(100));
        let mut copy = SecondaryTree::empty(&name(ZONE));
        let mut copy_serial = 0;
        let from = from % edits.len();
        for (index, (name_index, choice)) in edits.into_iter().enumerate() {
            serial += 1;
            catalog.set_records(&name(&format!("n{name_index}.example")), sample_sets(choice));
            journal.push(catalog.take_changes(serial.into()));
            if index == from {
                let axfr = run_transfer(&catalog.snapshot(serial), Query::Axfr, None, limit).unwrap();
                copy = copy.apply(&axfr.changes(copy.tree()).unwrap().unwrap());
                copy_serial = serial;
            }
        }

        // Catch up with an IXFR.
        let current = catalog.snapshot(serial);
        let steps = journal.between(copy_serial, serial);
        let changes = run_transfer(&current, Query::Ixfr(copy_serial), steps.clone(), limit).unwrap();
        let changes = changes.changes(copy.tree()).unwrap();
        prop_assert_eq!(changes.is_none(), copy_serial == serial);
        if let Some(changes) = changes {
            prop_assert!(!changes.is_full_transfer);
            let downstream = copy.clone();
            copy = copy.apply(&changes);
            // The secondary can serve the changes downstream, but only from a serial that it has had itself.
            prop_assert!(copy.steps_since(copy_serial + 1).is_none());
            let relayed = run_transfer(copy.tree(), Query::Ixfr(copy_serial), copy.steps_since(copy_serial), limit).unwrap();
            let relayed = relayed.changes(downstream.tree()).unwrap().unwrap();
            prop_assert!(!relayed.is_full_transfer);
            prop_assert_eq!(whole_zone(downstream.apply(&relayed).tree()), whole_zone(&current));
            // Applying the same changes twice fails, unless they change only the serial.
            let repeated = run_transfer(&current, Query::Ixfr(copy_serial), steps, limit).unwrap();
            let repeated = repeated.changes(copy.tree());
            prop_assert!(matches!(repeated, Err(IncomingError::Diverged) | Ok(Some(_))));
        }
        let snapshot = copy.tree().clone();
        prop_assert_eq!(whole_zone(&snapshot), whole_zone(&current));
        prop_assert_eq!(copy.serial(), Some(serial));

        // The copy survives being saved and loaded.
        let stored = ZoneRows::from_snapshot(&snapshot, &name(ZONE)).unwrap().bytes().to_vec();
        copy = SecondaryTree::load(&name(ZONE), &ZoneRows::from_bytes(stored).unwrap());
        prop_assert_eq!(copy.tree().names(), snapshot.names());
        prop_assert_eq!(copy.serial(), Some(serial));
        prop_assert_eq!(whole_zone(copy.tree()), whole_zone(&current));
    }

    #[test]
    fn malformed_incoming_transfers_never_panic(messages in vec(vec(any::<u8>(), 0..80), 1..4), axfr: bool) {
        let kind = if axfr { Query::Axfr } else { Query::Ixfr(5) };
        let mut incoming = InboundTransfer::new(name(ZONE), MESSAGE_ID, kind);
        for rest in messages {
            // Use a valid header and question, so that the parser reaches the records.
            let mut message = incoming::encode_query(&name(ZONE), MESSAGE_ID, Query::Axfr);
            message[2] = 0x84; // An authoritative response.
            message[7] = 2; // Two answers.
            message.extend(rest);
            if incoming.push_message(&message).is_err() {
                return Ok(());
            }
        }
        let _ = incoming.changes(&Snapshot::default());
    }
}

#[test]
fn secondary_zone_is_served_with_its_own_serial_and_without_vm_records() {
    let mut primary = Catalog::new();
    let text = "@ 60 SOA ns h 5 1 2 3 4\n@ 60 NS ns\n5 60 PTR five\n";
    let zone = "10.in-addr.arpa.";
    load(&mut primary, zone, text);
    let mut catalog = Catalog::new();
    let host = |address: &str| {
        Some(Host {
            addresses: vec![address.parse().unwrap()],
            ttl_s: 30,
            network: 0,
        })
    };
    catalog.set_host(&name("web.d"), host("10.0.0.9"));
    let mut soa = primary.served(&name(zone)).into_iter();
    let soa = soa.find(|set| set.rtype() == Rtype::SOA).unwrap();
    let names = [zone, "5.10.in-addr.arpa."].map(|text| {
        let mut sets = primary.served(&name(text));
        sets.retain(|set| set.rtype() != Rtype::SOA);
        (name(text), sets)
    });
    let copy = ZoneDelta {
        soa,
        names: names.into_iter().collect(),
        is_full_transfer: true,
    };
    let empty = SecondaryTree::empty(&name(zone));
    let copy = empty.apply(&copy);
    catalog.set_host(&name("db.d"), host("10.0.0.8"));

    let lookup = |copy: &SecondaryTree, text: &str, rtype| {
        let mut zones = Primaries::default();
        zones.set(&name(zone), vec![copy.served().clone()]);
        let mut reply = Vec::new();
        answer(
            &catalog.snapshot(77).with_primaries(zones.into()),
            &query(text, rtype, None),
            Transport::Udp,
            &mut reply,
        );
        format_reply(&reply)
    };
    assert!(lookup(&copy, zone, SOA).contains(" 5 1 2 3 4"));
    assert!(lookup(&copy, "5.10.in-addr.arpa", PTR).contains("five"));
    for vm in ["9.0.0.10.in-addr.arpa", "8.0.0.10.in-addr.arpa"] {
        let response = lookup(&copy, vm, PTR);
        assert!(response.starts_with("NXDOMAIN"), "{response}");
        assert!(response.contains(" 5 1 2 3 4"), "{response}");
    }
    assert!(lookup(&empty, zone, SOA).starts_with("REFUSED"));
}

/// Forwards `query` to an authoritative server and parses the reply. Also checks that the reply is rejected
/// for another ID or name.
fn forward_query(
    snapshot: &Snapshot,
    query: &[u8],
) -> (ForwardedQuery, Result<UpstreamResponse, UpstreamResponseError>) {
    let upstream_query = ForwardedQuery::read(query).unwrap();
    let mut reply = Vec::new();
    answer(
        snapshot,
        &upstream_query.to_message([3, 4]),
        Transport::Udp,
        &mut reply,
    );
    let result = UpstreamResponse::read(&upstream_query, [3, 4], &reply);
    for (id, other) in [([3, 5], "ns.example"), ([3, 4], "ns2.example")] {
        let upstream_query = ForwardedQuery::read(&query_for(other, A)).unwrap();
        assert_eq!(
            UpstreamResponse::read(&upstream_query, id, &reply),
            Err(UpstreamResponseError::Mismatched)
        );
    }
    (upstream_query, result)
}

fn query_for(name: &str, rtype: u16) -> Vec<u8> {
    query(name, rtype, Some(common::Edns::DEFAULT))
}

#[test]
fn forwarded_answers_age_and_are_rewritten_for_each_client() {
    let snapshot = common::zone(ZONE, TEXT);
    let reply_text = |answer: &UpstreamResponse, query: &[u8], age_s| {
        let mut out = Vec::new();
        answer.write(query, age_s, Transport::Udp, None, &mut out);
        format_reply(&out)
    };
    let plain = query("C.example", A, None);
    let (cache_key, answer) = forward_query(&snapshot, &plain);
    let answer = answer.unwrap();
    assert!(!answer.is_failure());
    assert_eq!(
        reply_text(&answer, &plain, 20),
        "NOERROR rd ra\n? C.example A\n= C.example 40 CNAME ns.example.\n= ns.example 40 A 192.0.2.1\n"
    );
    // The answer is cached for its lowest TTL, and only for the same question.
    let mut cache = Cache::new(1 << 16);
    let answer = Arc::new(answer);
    cache.store(cache_key.clone(), answer.clone(), 1_000);
    assert_eq!(cache.find(&cache_key, 1_059), Some((answer, 59)));
    assert_eq!(cache.find(&cache_key, 1_060), None);
    assert_eq!(
        cache.find(
            &ForwardedQuery::read(&query_for("c.example", AAAA)).unwrap(),
            1_000
        ),
        None
    );

    // A negative answer is cached for the SOA's MINIMUM.
    let (cache_key, nxdomain) = forward_query(&snapshot, &query_for("none.example", A));
    let nxdomain = Arc::new(nxdomain.unwrap());
    assert!(reply_text(&nxdomain, &query_for("none.example", A), 1).starts_with("NXDOMAIN rd ra"));
    cache.store(cache_key.clone(), nxdomain, 1_000);
    assert!(cache.find(&cache_key, 1_003).is_some());
    assert!(cache.find(&cache_key, 1_004).is_none());
}

#[test]
fn non_recursive_queries_transfers_and_bare_headers_are_not_forwarded() {
    let mut without_rd = query("C.example", A, None);
    without_rd[2] = 0;
    for query in [
        without_rd,
        query(ZONE, AXFR, None),
        ixfr(3),
        vec![0; common::HEADER_LEN],
    ] {
        assert_eq!(ForwardedQuery::read(&query), None);
    }
}

#[test]
fn cache_retains_hot_entries_and_stays_within_its_size() {
    let snapshot = common::zone(ZONE, TEXT);
    let (_, answer) = forward_query(&snapshot, &query_for("ns.example", A));
    let answer = Arc::new(answer.unwrap());
    let cache_key = |number: u32| ForwardedQuery::read(&query_for(&format!("n{number}.example"), A)).unwrap();
    let mut cache = Cache::new(1 << 16);
    for number in 0..5_000 {
        cache.store(cache_key(number), answer.clone(), 0);
        assert!(cache.find(&cache_key(0), 0).is_some(), "{number}");
    }
    let cached = (0..5_000).filter(|number| cache.find(&cache_key(*number), 0).is_some());
    let cached = cached.count();
    assert!((20..500).contains(&cached), "{cached}");
}
