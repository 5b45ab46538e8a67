//! Tests of TSIG signatures, zone transfers, dynamic updates and forwarding, with both valid and malformed
//! messages.
//!
//! A catalog builds the tree of names, and a snapshot is an immutable version of that tree with a serial. A
//! host is a running VM, for which the catalog generates address and PTR records.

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
    forward::{Cache, ForwardQuery, UpstreamResponse, UpstreamResponseError},
    incoming::{self, InboundTransfer, IncomingError, Query, ZoneDelta},
    journal::{Journal, JournalStep},
    primary::OwnTreeZones,
    secondary::SecondaryTree,
    transfer::{self, Transfer, TransferKind, TransferRequest},
    tsig::{self, Algorithm, Key, Refusal, ReplyError, ReplyVerifier, Signer},
    update::{Update, is_update, rcode},
};
use proptest::{collection::vec, prelude::*};

const MESSAGE_ID: [u8; 2] = [7, 7];
const ZONE: &str = "example.";
const ZONE_TEXT: &str = "\
    @ 60 SOA ns h 5 1 2 3 4\n\
    @ 60 NS ns\n\
    ns 60 A 192.0.2.1\n\
    *.w 60 MX 10 Mail\n\
    c 60 CNAME ns\n\
    sub 60 NS a.sub\n\
    a.sub 60 A 192.0.2.2\n\
    t 60 TXT \"x\"\n\
    d 60 DNAME ns\n";
/// The clock of the tests in which time does not pass.
const NOW_S: u64 = 1_000;
/// The serial at which the property tests start to record edits.
const FIRST_SERIAL: u32 = 100;
// Size limits for the messages of a transfer: one that splits the test zone, and the most that TCP allows.
const SMALL_MESSAGE_BYTES: usize = 200;
const MAX_MESSAGE_BYTES: usize = 65_535;
/// The header's ID, which a forwarder may change: TSIG signs the original ID in its own record (RFC 8945,
/// 4.3.2).
const HEADER_ID: std::ops::Range<usize> = 0..2;

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

fn key(algorithm: Algorithm) -> Arc<Key> {
    Arc::new(Key::new(name("k.example"), algorithm, b"a secret of some length"))
}

/// Builds an IXFR query for the changes since `serial`.
fn ixfr_query(serial: u32) -> Vec<u8> {
    let mut message = query(ZONE, IXFR, None);

    // The query carries one authority record: an SOA whose RDATA is zero except for the serial.
    message[9] = 1; // The authority count.
    message.extend([0xc0, 12]); // A compression pointer to the zone's name.
    message.extend(SOA.to_be_bytes());
    message.extend(CLASS_IN.to_be_bytes());
    message.extend([0; 4]); // The TTL.
    message.extend(22_u16.to_be_bytes()); // The RDATA length.
    message.extend([0, 0]); // Two root names.
    message.extend(serial.to_be_bytes());
    message.extend([0; 16]); // Four timers.
    message
}

/// Starts a transfer that must be possible. `steps` are the journal's changes for an IXFR.
fn start_transfer(
    snapshot: Snapshot,
    request: &TransferRequest,
    steps: Option<Vec<Arc<JournalStep>>>,
    query: &[u8],
) -> (Transfer, Option<transfer::Changes>) {
    // The time matters only for signed zones.
    let now_s = 0;
    Transfer::start(snapshot, request, steps, query, now_s)
        .unwrap()
        .unwrap()
}

/// Runs a transfer with messages of at most `limit` bytes, and returns its records as text, in order.
fn transfer_lines(
    transfer: &mut Transfer,
    changes: &mut Option<transfer::Changes>,
    limit: usize,
) -> Vec<String> {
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

fn is_soa(line: &str) -> bool {
    line.contains(" SOA ")
}

#[test]
fn axfr_has_every_record_between_two_soas() {
    let mut catalog = Catalog::new();
    load(&mut catalog, ZONE, ZONE_TEXT);
    // Of a child zone, only the NS record belongs in the transfer.
    load(
        &mut catalog,
        "inner.example.",
        "@ 60 SOA ns h 5 1 2 3 4\n@ 60 NS ns.example.\nx 60 A 192.0.2.9\n",
    );
    // This name is a suffix of `example.` as text, but an unrelated zone.
    load(&mut catalog, "xample.", "@ 60 SOA ns h 5 1 2 3 4\n@ 60 NS ns\n");
    let serial = 77;
    let snapshot = catalog.snapshot(serial);
    let question = query(ZONE, AXFR, None);
    let request = transfer::parse_request(&question).unwrap().unwrap();
    assert_eq!(&request.zone, &name(ZONE));
    assert_eq!(request.client_serial, None);

    // The records are the same whether they take several messages or one.
    for limit in [SMALL_MESSAGE_BYTES, MAX_MESSAGE_BYTES] {
        let (mut transfer, mut changes) = start_transfer(snapshot.clone(), &request, None, &question);
        assert_eq!(transfer.kind(), TransferKind::Full);
        let mut lines = transfer_lines(&mut transfer, &mut changes, limit);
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

    // A name that is not the apex of a zone cannot be transferred.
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

/// Maps a random byte to the records of one name. No records means that the name is deleted.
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
        // Each edit selects one of 12 names and its new records.
        edits in vec((0..12_u8, any::<u8>()), 1..40),
        client_version in 0..40_usize,
        limit in prop_oneof![Just(SMALL_MESSAGE_BYTES), Just(MAX_MESSAGE_BYTES)],
    ) {
        let mut catalog = Catalog::new();
        load(&mut catalog, ZONE, ZONE_TEXT);
        catalog.track_changes(true);
        let mut journal = Journal::default();
        journal.restart(Some(FIRST_SERIAL.into()));
        let axfr_query = query(ZONE, AXFR, None);
        let axfr_request = TransferRequest { zone: name(ZONE), client_serial: None };
        // Returns the sorted records of the zone, with only one of the transfer's two SOAs.
        let zone_lines = |catalog: &Catalog, serial| {
            let (mut transfer, mut changes) =
                start_transfer(catalog.snapshot(serial), &axfr_request, None, &axfr_query);
            let mut lines = transfer_lines(&mut transfer, &mut changes, MAX_MESSAGE_BYTES);
            lines.remove(0);
            lines.sort();
            lines
        };

        // Record the full zone after each edit.
        let mut versions = vec![zone_lines(&catalog, FIRST_SERIAL)];
        let mut serial = FIRST_SERIAL;
        for (name_index, choice) in edits {
            serial += 1;
            catalog.set_records(&name(&format!("n{name_index}.example")), sample_sets(choice));
            journal.push(catalog.take_changes(serial.into()));
            versions.push(zone_lines(&catalog, serial));
        }

        // Request an IXFR from one of those versions.
        let client_version = client_version % versions.len();
        let client_serial = FIRST_SERIAL + u32::try_from(client_version).unwrap();
        let message = ixfr_query(client_serial);
        let request = transfer::parse_request(&message).unwrap().unwrap();
        prop_assert_eq!(request.client_serial, Some(client_serial));
        let steps = journal.between(client_serial, serial);
        prop_assert!(steps.is_some());
        let (mut transfer, mut changes) = start_transfer(catalog.snapshot(serial), &request, steps, &message);
        let lines = transfer_lines(&mut transfer, &mut changes, limit);
        if client_serial == serial {
            prop_assert_eq!(transfer.kind(), TransferKind::UpToDate);
            prop_assert_eq!(lines.len(), 1);
            return Ok(());
        }
        prop_assert_eq!(transfer.kind(), TransferKind::Incremental);
        let new_soa = lines[0].clone();
        prop_assert_eq!(lines.last(), Some(&new_soa));

        // Apply the IXFR to the client's version. Between the first and the last record, each SOA switches
        // between deleting and adding, and is itself deleted or added.
        let mut client_zone = versions[client_version].clone();
        let mut deleting = false;
        for line in &lines[1..lines.len() - 1] {
            if is_soa(line) {
                deleting = !deleting;
            }
            if deleting {
                let index = client_zone.iter().position(|existing| existing == line);
                prop_assert!(index.is_some(), "deleted record {} does not exist", line);
                client_zone.remove(index.unwrap());
            } else {
                prop_assert!(!client_zone.contains(line), "added record {} already exists", line);
                client_zone.push(line.clone());
            }
        }
        client_zone.sort();
        prop_assert_eq!(&client_zone, versions.last().unwrap());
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

        // The clocks may differ by the permitted skew, and no more.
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

        // The server must have the key, with the same algorithm.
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
        load(&mut catalog, ZONE, ZONE_TEXT);
        let mut reply = Vec::new();
        answer(&catalog.snapshot(1), &signed, Transport::Udp, &mut reply);
        let mut first = reply.clone();
        signer.sign(&mut first, SIGNED_AT_S);
        let mut second = reply.clone();
        signer.sign(&mut second, SIGNED_AT_S);
        assert_ne!(first, second);
        assert!(format_reply(&first).starts_with("NOERROR"));

        // A refusal is NOTAUTH and has a TSIG record too.
        let mut refused = Vec::new();
        let server_time_s = 2_000_000;
        tsig::refuse(
            &signed,
            &request,
            Some(&key),
            Refusal::BadTime,
            server_time_s,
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
        // Names are compared case-insensitively.
        let is_case_change = changed.eq_ignore_ascii_case(signed);
        let is_accepted = verifies(&changed, key, SIGNED_AT_S);
        assert!(!is_accepted || is_case_change, "bit {bit} of {algorithm:?}");
    }
}

/// Whether a server that has only `key` accepts the message's signature.
fn verifies(message: &[u8], key: &Arc<Key>, now_s: u64) -> bool {
    let Ok(Some(request)) = tsig::find(message) else {
        return false;
    };
    // `verify` relies on its caller to look up the key by the name in the message.
    matches!(request.verify(Some(key), now_s), Ok(Ok(_))) && request.key() == key.name()
}

/// Builds an UPDATE message from encoded prerequisite and change records.
fn update_message(prerequisites: &[&[u8]], changes: &[&[u8]]) -> Vec<u8> {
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
    let message = update_message(prerequisites, changes);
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
        let mut message = update_message(&[], &[]);
        message.truncate(message.len() - 4);
        message.extend(rtype.to_be_bytes());
        message.extend(class.to_be_bytes());
        Update::read(&message)
    };
    assert_eq!(read_with_zone(A, CLASS_IN), Err(rcode::FORMERR));
    assert_eq!(read_with_zone(SOA, CLASS_CH), Err(rcode::NOTAUTH));
}

/// The type, TTL and record count of an RRset.
#[derive(Debug, PartialEq)]
struct SetSummary {
    rtype: u16,
    ttl_s: u32,
    record_count: usize,
}

#[test]
fn updates_are_applied_according_to_rfc_2136() {
    let mut zone_records: BTreeMap<DnsName, Vec<RrSet>> = BTreeMap::new();

    // Applies an update on top of the earlier ones, and returns the sets at `x.example` afterwards.
    let mut apply = |changes: &[Vec<u8>]| {
        let changes: Vec<&[u8]> = changes.iter().map(Vec::as_slice).collect();
        let update = Update::read(&update_message(&[], &changes)).unwrap();
        update.apply(&mut zone_records).unwrap();
        let sets = zone_records.get(&name("x.example")).cloned().unwrap_or_default();
        sets.iter()
            .map(|set| SetSummary {
                rtype: set.rtype().0,
                ttl_s: set.ttl_s(),
                record_count: set.rdatas().len(),
            })
            .collect::<Vec<_>>()
    };

    // The changes. In an UPDATE, class IN adds a record, NONE deletes a record and ANY deletes sets.
    let add = |rtype, ttl_s, data: &[u8]| record("x", rtype, CLASS_IN, ttl_s, data);
    let add_address = |last_octet: u8, ttl_s| add(A, ttl_s, &[192, 0, 2, last_octet]);
    let delete_record = |rtype, data: &[u8]| record("x", rtype, CLASS_NONE, 0, data);
    let delete_sets = |rtype| record("x", rtype, CLASS_ANY, 0, &[]);

    // The expected sets.
    const TWO_ADDRESSES: SetSummary = SetSummary {
        rtype: A,
        ttl_s: 62,
        record_count: 2,
    };
    const ONE_ADDRESS: SetSummary = SetSummary {
        record_count: 1,
        ..TWO_ADDRESSES
    };
    let one_record = |rtype, ttl_s| SetSummary {
        rtype,
        ttl_s,
        record_count: 1,
    };

    // A repeated record is stored once, and the set takes the latest TTL.
    assert_eq!(
        apply(&[add_address(1, 60), add_address(2, 61), add_address(1, 62)]),
        [TWO_ADDRESSES]
    );
    assert_eq!(
        apply(&[add(CNAME, 5, b"\x01a\0")]),
        [TWO_ADDRESSES],
        "a CNAME is not added next to other records"
    );
    // Two root names and five 32-bit numbers.
    let soa_data = b"\0\0aaaabbbbccccddddeeee";
    assert_eq!(
        apply(&[add(SOA, 5, soa_data)]),
        [TWO_ADDRESSES],
        "an SOA is not added below the apex"
    );

    // An existing record is deleted. Deleting a record that does not exist does nothing.
    assert_eq!(apply(&[delete_record(A, &[192, 0, 2, 1])]), [ONE_ADDRESS]);
    assert_eq!(apply(&[delete_record(A, &[192, 0, 2, 9])]), [ONE_ADDRESS]);

    // Names in record data are decompressed and compared case-insensitively. The data is `10 Mail.example.`,
    // with a compression pointer to the zone's name.
    assert_eq!(
        apply(&[add(MX, 5, b"\0\x0a\x04Mail\xc0\x0c")]),
        [ONE_ADDRESS, one_record(MX, 5)]
    );
    assert_eq!(
        apply(&[delete_record(MX, b"\0\x0a\x04mail\xc0\x0c")]),
        [ONE_ADDRESS]
    );

    // Once the whole name is deleted, a CNAME can be added.
    assert_eq!(
        apply(&[delete_sets(ANY), add(CNAME, 5, b"\x01a\0")]),
        [one_record(CNAME, 5)]
    );
    assert_eq!(
        apply(&[add_address(1, 60)]),
        [one_record(CNAME, 5)],
        "no record is added next to a CNAME"
    );
    assert_eq!(
        apply(&[add(CNAME, 7, b"\x01b\0")]),
        [one_record(CNAME, 7)],
        "a CNAME replaces the existing CNAME"
    );

    // Deleting the only set leaves nothing.
    assert!(apply(&[delete_sets(CNAME)]).is_empty());
}

/// The position of the signed message in [`valid_messages`].
const SIGNED_MESSAGE_INDEX: usize = 3;

/// Returns five well-formed messages for the tests to mutate: an IXFR query, an AXFR query, an update, the
/// same update signed, and a query with a cookie.
fn valid_messages() -> Vec<Vec<u8>> {
    let update = update_message(
        &[&record("x", ANY, CLASS_NONE, 0, &[])],
        &[
            &record("x", MX, CLASS_IN, 60, b"\0\x0a\x04Mail\xc0\x0c"),
            &record("", ANY, CLASS_ANY, 0, &[]),
        ],
    );
    let mut signed_update = update.clone();
    Signer::request(key(Algorithm::Sha256)).sign(&mut signed_update, NOW_S);

    // Extend the empty OPT record by 28 bytes: the option's code (10), its length (24) and the cookie.
    let mut with_cookie = query("ns.example", A, Some(common::Edns::DEFAULT));
    let rdlength_offset = with_cookie.len() - 1;
    with_cookie[rdlength_offset] = 28;
    with_cookie.extend([0, 10, 0, 24]);
    with_cookie.extend([1; 24]);

    vec![
        ixfr_query(3),
        query(ZONE, AXFR, None),
        update,
        signed_update,
        with_cookie,
    ]
}

/// Whether the byte at `offset` is a letter of the key's or the algorithm's name. TSIG signs these in
/// lowercase (RFC 8945, 4.3.3).
fn is_letter_of_tsig_name(signed: &[u8], offset: usize) -> bool {
    let names: [&[u8]; 2] = [b"\x01k\x07example\0", b"\x0bhmac-sha256\0"];
    let covers_offset = |name: &[u8]| {
        let start = signed
            .windows(name.len())
            .rposition(|bytes| bytes == name)
            .unwrap();
        (start..start + name.len()).contains(&offset)
    };
    signed[offset].is_ascii_alphabetic() && names.into_iter().any(covers_offset)
}

/// Whether this is the signed message, apart from its ID and the case of its TSIG record's names.
fn is_authentic(message: &[u8]) -> bool {
    let signed = &valid_messages()[SIGNED_MESSAGE_INDEX];
    let is_same_byte = |offset: usize| {
        if is_letter_of_tsig_name(signed, offset) {
            message[offset].eq_ignore_ascii_case(&signed[offset])
        } else {
            message[offset] == signed[offset]
        }
    };
    message.len() == signed.len() && (HEADER_ID.end..signed.len()).all(is_same_byte)
}

#[test]
fn a_signature_covers_every_bit_but_the_id_and_the_case_of_its_own_names() {
    let key = key(Algorithm::Sha256);
    let signed = &valid_messages()[SIGNED_MESSAGE_INDEX];
    for offset in 0..signed.len() {
        for bit_index in 0..8 {
            let bit: u8 = 1 << bit_index;
            let mut message = signed.clone();
            message[offset] ^= bit;
            // An ASCII letter and its other case differ in the bit 0x20.
            let is_case_change = bit == 0x20 && is_letter_of_tsig_name(signed, offset);
            assert_eq!(
                verifies(&message, &key, NOW_S),
                is_case_change || HEADER_ID.contains(&offset),
                "byte {offset} of {}, bit {bit:#x}",
                signed.len()
            );
        }
    }
}

/// Passes `message` through every parser that handles incoming requests, and checks that no forged signature
/// verifies.
fn process_untrusted(message: &[u8], snapshot: &Snapshot) {
    let key = key(Algorithm::Sha256);
    let mut out = Vec::new();
    if let Ok(Some(request)) = tsig::find(message) {
        let is_accepted = verifies(message, &key, NOW_S);
        assert!(!is_accepted || is_authentic(message), "a forged message verified");
        let server_time_s = 9;
        tsig::refuse(
            message,
            &request,
            Some(&key),
            Refusal::BadTime,
            server_time_s,
            &mut out,
        );
    }
    let _ = tsig::may_be_signed(message);
    if let Some(Ok(transfer_request)) = transfer::parse_request(message) {
        // `is_transfer_query` is the cheap check that runs before the parser. It must recognize every request
        // that the parser accepts, unless the message is long or its name is compressed.
        let is_long = message.len() > 300;
        let name_starts_with_pointer = message.get(common::HEADER_LEN).is_some_and(|byte| *byte > 63);
        assert!(transfer::is_transfer_query(message) || is_long || name_starts_with_pointer);
        if let Ok(Some((mut transfer, mut changes))) =
            Transfer::start(snapshot.clone(), &transfer_request, None, message, 0)
        {
            while transfer.next(&mut changes, MAX_MESSAGE_BYTES, &mut out) {}
        }
    }
    if is_update(message)
        && let Ok(update) = Update::read(message)
    {
        let _ = update.apply(&mut BTreeMap::new());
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
        load(&mut catalog, ZONE, ZONE_TEXT);
        let snapshot = catalog.snapshot(9);
        process_untrusted(&message, &snapshot);

        // Also flip bits in one of the valid messages, and cut up to 7 bytes off its end.
        let mut mutated = valid_messages()[message_index].clone();
        for (at, bits) in flips {
            let at = usize::from(at) % mutated.len();
            mutated[at] ^= bits;
        }
        mutated.truncate(mutated.len() - usize::from(cut) % 8);
        process_untrusted(&mutated, &snapshot);
    }
}

/// Encodes a compression pointer: two set bits and a 14-bit offset. A larger offset is clamped.
fn compression_pointer(offset: usize) -> [u8; 2] {
    let offset = u16::try_from(offset.min(0x3fff)).unwrap();
    (0xc000 | offset).to_be_bytes()
}

#[test]
fn truncated_messages_and_compression_pointer_loops_are_handled() {
    let mut catalog = Catalog::new();
    load(&mut catalog, ZONE, ZONE_TEXT);
    let snapshot = catalog.snapshot(9);
    for message in valid_messages() {
        for end in 0..message.len() {
            process_untrusted(&message[..end], &snapshot);
        }
    }

    // An update with 2000 changes, the first of which has an owner that points to itself.
    let change_count_field = 8..10;
    let mut pointer_loops = update_message(&[], &[]);
    pointer_loops[change_count_field.clone()].copy_from_slice(&2000_u16.to_be_bytes());
    for _ in 0..2000 {
        let own_offset = pointer_loops.len();
        pointer_loops.extend(compression_pointer(own_offset));
        pointer_loops.extend([0, 1, 0, 1, 0, 0, 0, 0, 0, 0]); // Type A, class IN, a TTL of 0 and no data.
    }
    assert_eq!(Update::read(&pointer_loops), Err(rcode::FORMERR));

    // An update with one change that consists of 200 pointers. The first points to the zone's name, which
    // follows the header. Each of the others points to the pointer before it.
    let mut pointer_chain = update_message(&[], &[]);
    pointer_chain[change_count_field].copy_from_slice(&1_u16.to_be_bytes());
    let mut target_offset = common::HEADER_LEN;
    for _ in 0..200 {
        let own_offset = pointer_chain.len();
        pointer_chain.extend(compression_pointer(target_offset));
        target_offset = own_offset;
    }
    process_untrusted(&pointer_chain, &snapshot);
}

/// Returns a signed AXFR query and its signer.
fn signed_query(key: &Arc<Key>) -> (Vec<u8>, Signer) {
    let mut message = incoming::encode_query(&name(ZONE), MESSAGE_ID, Query::Axfr);
    let mut signer = Signer::request(key.clone());
    signer.sign(&mut message, NOW_S);
    (message, signer)
}

#[test]
fn signed_replies_verify_only_in_order() {
    // The client signs a query. The server verifies it, and signs the same empty reply twice.
    let key = key(Algorithm::Sha256);
    let (query, request_signer) = signed_query(&key);
    let request = tsig::find(&query).unwrap().unwrap();
    let mut reply_signer = request.verify(Some(&key), NOW_S).unwrap().unwrap();
    let mut unsigned = Vec::new();
    // With NOERROR, `refuse` just writes a reply without records.
    transfer::refuse(&query, rcode::NOERROR, &mut unsigned);
    let mut first = unsigned.clone();
    reply_signer.sign(&mut first, NOW_S);
    let mut second = unsigned.clone();
    reply_signer.sign(&mut second, NOW_S);

    // The first reply must be signed. In their order, both signed replies verify. `is_covered` tells whether
    // a verified signature covers all messages so far.
    let mut verifier = ReplyVerifier::new(&request_signer);
    assert!(!verifier.is_covered());
    assert_eq!(verifier.check(&unsigned, NOW_S), Err(ReplyError::Unsigned));
    assert_eq!(verifier.check(&first, NOW_S), Ok(()));
    assert!(verifier.is_covered());
    assert_eq!(verifier.check(&second, NOW_S), Ok(()));

    // Swapped or repeated replies are rejected.
    for messages in [[&second, &first], [&first, &first]] {
        let mut verifier = ReplyVerifier::new(&request_signer);
        let results = messages.map(|message| verifier.check(message, NOW_S));
        assert!(results.contains(&Err(ReplyError::Signature)), "{results:?}");
    }

    // A reply that arrives too late is rejected.
    assert_eq!(
        ReplyVerifier::new(&request_signer).check(&first, NOW_S + 1_000),
        Err(ReplyError::Time)
    );

    // Intermediate messages may be unsigned, but the next signature must cover them. `second` does not.
    let mut verifier = ReplyVerifier::new(&request_signer);
    verifier.check(&first, NOW_S).unwrap();
    verifier.check(&unsigned, NOW_S).unwrap();
    assert!(!verifier.is_covered());
    assert_eq!(verifier.check(&second, NOW_S), Err(ReplyError::Signature));

    // The server's TSIG error reaches the client.
    let badkey_code = 17;
    let mut refused = Vec::new();
    tsig::refuse(&query, &request, None, Refusal::BadKey, NOW_S, &mut refused);
    assert_eq!(
        ReplyVerifier::new(&request_signer).check(&refused, NOW_S),
        Err(ReplyError::Refused(badkey_code))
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
    let (mut transfer, mut changes) = start_transfer(source.clone(), &parsed, steps, &query);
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

/// Returns the zone's records without the SOA, in a form that can be compared.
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
        // Each edit selects one of 12 names and its new records.
        edits in vec((0..12_u8, any::<u8>()), 1..40),
        axfr_after_edit in 0..40_usize,
        limit in prop_oneof![Just(SMALL_MESSAGE_BYTES), Just(MAX_MESSAGE_BYTES)],
    ) {
        let mut catalog = Catalog::new();
        load(&mut catalog, ZONE, ZONE_TEXT);
        catalog.track_changes(true);
        let mut journal = Journal::default();
        let mut serial = FIRST_SERIAL;
        journal.restart(Some(FIRST_SERIAL.into()));

        // Edit the primary's zone. After one of the edits, the secondary copies it with an AXFR.
        let mut copy = SecondaryTree::empty(&name(ZONE));
        let mut axfr_serial = 0;
        let axfr_after_edit = axfr_after_edit % edits.len();
        for (index, (name_index, choice)) in edits.into_iter().enumerate() {
            serial += 1;
            catalog.set_records(&name(&format!("n{name_index}.example")), sample_sets(choice));
            journal.push(catalog.take_changes(serial.into()));
            if index == axfr_after_edit {
                let axfr = run_transfer(&catalog.snapshot(serial), Query::Axfr, None, limit).unwrap();
                let delta = axfr.changes(copy.tree()).unwrap().unwrap();
                copy = copy.apply(&delta);
                axfr_serial = serial;
            }
        }

        // The secondary catches up with an IXFR. There is no delta if it is up to date already.
        let primary = catalog.snapshot(serial);
        let steps = journal.between(axfr_serial, serial);
        let ixfr = run_transfer(&primary, Query::Ixfr(axfr_serial), steps.clone(), limit).unwrap();
        let delta = ixfr.changes(copy.tree()).unwrap();
        prop_assert_eq!(delta.is_none(), axfr_serial == serial);
        if let Some(delta) = delta {
            prop_assert!(!delta.is_full_transfer);
            // A second secondary, downstream of the first, stays at the version of the AXFR.
            let downstream = copy.clone();
            copy = copy.apply(&delta);

            // The secondary can serve the changes downstream, but only from a serial that it has had itself.
            prop_assert!(copy.steps_since(axfr_serial + 1).is_none());
            let relayed_steps = copy.steps_since(axfr_serial);
            let relayed = run_transfer(copy.tree(), Query::Ixfr(axfr_serial), relayed_steps, limit).unwrap();
            let relayed_delta = relayed.changes(downstream.tree()).unwrap().unwrap();
            prop_assert!(!relayed_delta.is_full_transfer);
            prop_assert_eq!(whole_zone(downstream.apply(&relayed_delta).tree()), whole_zone(&primary));

            // Receive the same IXFR a second time. It is refused as diverged if it no longer fits the copy.
            // It may also still apply, for example if it changes only the serial. Any other result is wrong.
            let repeated = run_transfer(&primary, Query::Ixfr(axfr_serial), steps, limit).unwrap();
            let outcome = repeated.changes(copy.tree());
            prop_assert!(matches!(outcome, Err(IncomingError::Diverged) | Ok(Some(_))));
        }
        let copied_tree = copy.tree().clone();
        prop_assert_eq!(whole_zone(&copied_tree), whole_zone(&primary));
        prop_assert_eq!(copy.serial(), Some(serial));

        // The copy survives being saved and loaded.
        let stored = ZoneRows::from_snapshot(&copied_tree, &name(ZONE)).unwrap().bytes().to_vec();
        copy = SecondaryTree::load(&name(ZONE), &ZoneRows::from_bytes(stored).unwrap());
        prop_assert_eq!(copy.tree().names(), copied_tree.names());
        prop_assert_eq!(copy.serial(), Some(serial));
        prop_assert_eq!(whole_zone(copy.tree()), whole_zone(&primary));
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
    // The primary has a reverse zone with the serial 5.
    let mut primary = Catalog::new();
    let text = "@ 60 SOA ns h 5 1 2 3 4\n@ 60 NS ns\n5 60 PTR five\n";
    let zone = "10.in-addr.arpa.";
    load(&mut primary, zone, text);

    // The secondary runs VMs whose addresses lie in that zone: one from before the transfer, one from after.
    let mut catalog = Catalog::new();
    let host = |address: &str| {
        Some(Host {
            addresses: vec![address.parse().unwrap()],
            ttl_s: 30,
            network: 0,
        })
    };
    catalog.set_host(&name("web.d"), host("10.0.0.9"));

    // Build the result of an AXFR by hand from the primary's records, and apply it to an empty copy.
    let apex_sets = primary.served(&name(zone));
    let soa = apex_sets
        .into_iter()
        .find(|set| set.rtype() == Rtype::SOA)
        .unwrap();
    let names = [zone, "5.10.in-addr.arpa."].map(|text| {
        let mut sets = primary.served(&name(text));
        sets.retain(|set| set.rtype() != Rtype::SOA);
        (name(text), sets)
    });
    let axfr = ZoneDelta {
        soa,
        names: names.into_iter().collect(),
        is_full_transfer: true,
    };
    let empty = SecondaryTree::empty(&name(zone));
    let copy = empty.apply(&axfr);
    catalog.set_host(&name("db.d"), host("10.0.0.8"));

    let lookup = |copy: &SecondaryTree, text: &str, rtype| {
        // A secondary zone is served from a tree of its own. Despite its name, `OwnTreeZones` is the index of
        // all such trees.
        let mut zones = OwnTreeZones::default();
        zones.set(&name(zone), vec![copy.served().clone()]);
        let mut reply = Vec::new();
        answer(
            &catalog.snapshot(77).with_own_tree_zones(zones.into()),
            &query(text, rtype, None),
            Transport::Udp,
            &mut reply,
        );
        format_reply(&reply)
    };

    // The SOA has the primary's serial, not the 77 of the secondary's own snapshot.
    let primary_soa_numbers = " 5 1 2 3 4";
    assert!(lookup(&copy, zone, SOA).contains(primary_soa_numbers));
    assert!(lookup(&copy, "5.10.in-addr.arpa", PTR).contains("five"));
    for vm in ["9.0.0.10.in-addr.arpa", "8.0.0.10.in-addr.arpa"] {
        let response = lookup(&copy, vm, PTR);
        assert!(response.starts_with("NXDOMAIN"), "{response}");
        assert!(response.contains(primary_soa_numbers), "{response}");
    }
    // Before its first transfer, the zone is not served.
    assert!(lookup(&empty, zone, SOA).starts_with("REFUSED"));
}

/// Forwards `query` to an authoritative server and parses the reply. Also checks that the reply is rejected
/// for another ID or name.
fn forward_query(
    snapshot: &Snapshot,
    query: &[u8],
) -> (ForwardQuery, Result<UpstreamResponse, UpstreamResponseError>) {
    let id = [3, 4];
    let upstream_query = ForwardQuery::read(query).unwrap();
    let mut reply = Vec::new();
    answer(
        snapshot,
        &upstream_query.to_message(id),
        Transport::Udp,
        &mut reply,
    );
    let result = UpstreamResponse::read(&upstream_query, id, &reply);

    let wrong_id = [3, 5];
    for (other_id, other_name) in [(wrong_id, "ns.example"), (id, "ns2.example")] {
        let other_query = ForwardQuery::read(&edns_query(other_name, A)).unwrap();
        assert_eq!(
            UpstreamResponse::read(&other_query, other_id, &reply),
            Err(UpstreamResponseError::Mismatched)
        );
    }
    (upstream_query, result)
}

fn edns_query(name: &str, rtype: u16) -> Vec<u8> {
    query(name, rtype, Some(common::Edns::DEFAULT))
}

const CACHE_BYTES: usize = 1 << 16;

#[test]
fn forwarded_answers_age_and_are_rewritten_for_each_client() {
    let snapshot = common::zone(ZONE, ZONE_TEXT);
    let reply_text = |answer: &UpstreamResponse, query: &[u8], age_s| {
        let mut out = Vec::new();
        answer.write(query, age_s, Transport::Udp, None, None, &mut out);
        format_reply(&out)
    };
    let plain = query("C.example", A, None);
    let (cache_key, answer) = forward_query(&snapshot, &plain);
    let answer = answer.unwrap();
    assert!(!answer.is_failure());
    // At an age of 20 seconds, 40 remain of the TTL of 60.
    assert_eq!(
        reply_text(&answer, &plain, 20),
        "NOERROR rd ra\n? C.example A\n= C.example 40 CNAME ns.example.\n= ns.example 40 A 192.0.2.1\n"
    );

    // The answer is cached for its lowest TTL, and only for the same question. `find` returns the answer and
    // its age in seconds.
    let mut cache = Cache::new(CACHE_BYTES);
    let answer = Arc::new(answer);
    cache.store(cache_key.clone(), answer.clone(), NOW_S);
    assert_eq!(cache.find(&cache_key, NOW_S + 59), Some((answer, 59)));
    assert_eq!(cache.find(&cache_key, NOW_S + 60), None);
    let other_type_key = ForwardQuery::read(&edns_query("c.example", AAAA)).unwrap();
    assert_eq!(cache.find(&other_type_key, NOW_S), None);

    // A negative answer is cached for the SOA's MINIMUM, which is 4 seconds.
    let (cache_key, nxdomain) = forward_query(&snapshot, &edns_query("none.example", A));
    let nxdomain = Arc::new(nxdomain.unwrap());
    assert!(reply_text(&nxdomain, &edns_query("none.example", A), 1).starts_with("NXDOMAIN rd ra"));
    cache.store(cache_key.clone(), nxdomain, NOW_S);
    assert!(cache.find(&cache_key, NOW_S + 3).is_some());
    assert!(cache.find(&cache_key, NOW_S + 4).is_none());
}

#[test]
fn non_recursive_queries_transfers_and_bare_headers_are_not_forwarded() {
    let mut without_rd = query("C.example", A, None);
    without_rd[2] = 0; // The first byte of the flags.
    for query in [
        without_rd,
        query(ZONE, AXFR, None),
        ixfr_query(3),
        vec![0; common::HEADER_LEN],
    ] {
        assert_eq!(ForwardQuery::read(&query), None);
    }
}

#[test]
fn cache_retains_hot_entries_and_stays_within_its_size() {
    let snapshot = common::zone(ZONE, ZONE_TEXT);
    let (_, answer) = forward_query(&snapshot, &edns_query("ns.example", A));
    let answer = Arc::new(answer.unwrap());
    let cache_key = |number: u32| ForwardQuery::read(&edns_query(&format!("n{number}.example"), A)).unwrap();
    let mut cache = Cache::new(CACHE_BYTES);
    // Entry 0 is read after every insertion, and so must never be evicted.
    for number in 0..5_000 {
        cache.store(cache_key(number), answer.clone(), 0);
        assert!(cache.find(&cache_key(0), 0).is_some(), "{number}");
    }
    // Only a small part of the 5000 entries fits.
    let cached = (0..5_000)
        .filter(|number| cache.find(&cache_key(*number), 0).is_some())
        .count();
    assert!((20..500).contains(&cached), "{cached}");
}
