//! Tests of the checks that stop a dynamic update from changing more than its sender intended.
//!
//! In an update, a record's class selects what the record means (RFC 2136, 2.4 and 2.5):
//!
//! | class | as a prerequisite                 | as a change        |
//! |-------|-----------------------------------|--------------------|
//! | ANY   | the set must exist                | delete the set     |
//! | NONE  | the set must not exist            | delete this record |
//! | IN    | the set has exactly these records | add this record    |
//!
//! The type ANY stands for the whole name instead of one set.

use std::collections::BTreeMap;

use super::{CLASS_ANY, CLASS_IN, CLASS_NONE, Update, rcode};
use crate::{
    name::DnsName,
    rr::{RrSet, Rtype},
};

const APEX: &str = "example.";
const HOST: &str = "www.example.";
const ABSENT: &str = "absent.example.";
const ADDRESS_1: &[u8] = &[192, 0, 2, 1];
const ADDRESS_2: &[u8] = &[192, 0, 2, 2];
const ADDRESS_3: &[u8] = &[192, 0, 2, 3];
const PRIVATE_USE_TYPE: Rtype = Rtype(65_280);
// The names `a.` and `b.` in wire form.
const FIRST_SERVER: &[u8] = b"\x01a\0";
const SECOND_SERVER: &[u8] = b"\x01b\0";

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

/// Encodes one record of an update, with a TTL of 0.
fn record(owner: &str, class: u16, rtype: Rtype, rdata: &[u8]) -> Vec<u8> {
    let mut record = name(owner).wire().to_vec();
    record.extend(rtype.0.to_be_bytes());
    record.extend(class.to_be_bytes());
    record.extend([0; 4]); // TTL
    record.extend(u16::try_from(rdata.len()).unwrap().to_be_bytes());
    record.extend_from_slice(rdata);
    record
}

/// Encodes an update of the zone `APEX` and parses it. The error is a response code.
fn parse_update(prerequisites: &[Vec<u8>], changes: &[Vec<u8>]) -> Result<Update, u16> {
    let id = [4_u8, 2];
    let opcode_update = [0x28, 0];
    let mut message = [id, opcode_update].concat();
    // The record counts of the zone, prerequisite, update and additional sections.
    for count in [1, prerequisites.len(), changes.len(), 0] {
        message.extend(u16::try_from(count).unwrap().to_be_bytes());
    }
    message.extend_from_slice(name(APEX).wire());
    message.extend(Rtype::SOA.0.to_be_bytes());
    message.extend(CLASS_IN.to_be_bytes());
    message.extend(prerequisites.concat());
    message.extend(changes.concat());
    Update::read(&message)
}

fn set(rtype: Rtype, rdatas: &[&[u8]]) -> RrSet {
    RrSet::new(rtype, 0, rdatas.iter().map(|rdata| (*rdata).into()).collect()).unwrap()
}

fn soa(serial: u32) -> Vec<u8> {
    let two_root_names: &[u8] = &[0, 0];
    let timers = [0; 16];
    [two_root_names, &serial.to_be_bytes(), &timers].concat()
}

/// Returns the records of `owner` after applying `changes`.
fn apply(owner: &str, before: &[RrSet], changes: &[Vec<u8>]) -> Vec<RrSet> {
    let mut records = BTreeMap::from([(name(owner), before.to_vec())]);
    parse_update(&[], changes).unwrap().apply(&mut records).unwrap();
    records.remove(&name(owner)).unwrap()
}

#[test]
fn any_single_failed_prerequisite_rejects_the_update() {
    let lookup = |owner: &DnsName| {
        if *owner == name(HOST) {
            vec![set(Rtype::A, &[ADDRESS_1, ADDRESS_2])]
        } else {
            Vec::new()
        }
    };
    let check = |prerequisites: &[Vec<u8>]| parse_update(prerequisites, &[]).unwrap().check(lookup).err();
    for (owner, class, rtype, expected) in [
        // The name must exist.
        (HOST, CLASS_ANY, Rtype::ANY, None),
        (ABSENT, CLASS_ANY, Rtype::ANY, Some(rcode::NXDOMAIN)),
        // The name must not exist.
        (ABSENT, CLASS_NONE, Rtype::ANY, None),
        (HOST, CLASS_NONE, Rtype::ANY, Some(rcode::YXDOMAIN)),
        // The set must exist.
        (HOST, CLASS_ANY, Rtype::A, None),
        (HOST, CLASS_ANY, Rtype::TXT, Some(rcode::NXRRSET)),
        // The set must not exist.
        (HOST, CLASS_NONE, Rtype::TXT, None),
        (HOST, CLASS_NONE, Rtype::A, Some(rcode::YXRRSET)),
    ] {
        let always_met = record(HOST, CLASS_ANY, Rtype::ANY, &[]);
        let prerequisites = [always_met, record(owner, class, rtype, &[])];
        assert_eq!(check(&prerequisites), expected, "{owner} {class} {}", rtype.0);
        // The server loads and authorizes only the names that `names()` returns.
        assert!(
            parse_update(&prerequisites, &[])
                .unwrap()
                .names()
                .contains(&&name(owner))
        );
    }

    // Prerequisites with data must list the whole set, in any order.
    let first_record = || record(HOST, CLASS_IN, Rtype::A, ADDRESS_1);
    let second_record = || record(HOST, CLASS_IN, Rtype::A, ADDRESS_2);
    assert_eq!(check(&[second_record(), first_record()]), None);
    for prerequisites in [
        // One address is missing.
        vec![first_record()],
        // There is one address too many.
        vec![
            first_record(),
            second_record(),
            record(HOST, CLASS_IN, Rtype::A, ADDRESS_3),
        ],
        // The first set matches, but a second one does not exist.
        vec![
            first_record(),
            second_record(),
            record(ABSENT, CLASS_IN, Rtype::A, ADDRESS_2),
        ],
        // The second address is given under another type.
        vec![
            first_record(),
            record(HOST, CLASS_IN, PRIVATE_USE_TYPE, ADDRESS_2),
        ],
    ] {
        assert_eq!(check(&prerequisites), Some(rcode::NXRRSET), "{prerequisites:?}");
    }
}

#[test]
fn malformed_deletion_is_rejected_rather_than_widened() {
    for rtype in [Rtype::A, Rtype::ANY] {
        // A record of class ANY must have a TTL of 0 and no data.
        let bare = record(HOST, CLASS_ANY, rtype, &[]);
        let mut with_ttl = bare.clone();

        // Set the last byte of the TTL, which follows the type and the class.
        with_ttl[name(HOST).wire().len() + 7] = 1;
        for (deletion, expected) in [
            (bare, None),
            (with_ttl, Some(rcode::FORMERR)),
            (record(HOST, CLASS_ANY, rtype, ADDRESS_1), Some(rcode::FORMERR)),
            (record("other.", CLASS_ANY, rtype, &[]), Some(rcode::NOTZONE)),
        ] {
            // The same rules apply to a change and to a prerequisite.
            let records = [deletion];
            assert_eq!(parse_update(&[], &records).err(), expected, "{records:?}");
            assert_eq!(parse_update(&records, &[]).err(), expected, "{records:?}");
        }
    }
}

#[test]
fn only_the_apex_keeps_its_soa_and_its_last_name_server() {
    let apex = [
        set(Rtype::SOA, &[soa(5).as_slice()]),
        set(Rtype::NS, &[FIRST_SERVER]),
    ];
    // Three ways to delete the NS record: with its name, with its set, and by its data.
    let deletions = |owner: &str| {
        [
            record(owner, CLASS_ANY, Rtype::ANY, &[]),
            record(owner, CLASS_ANY, Rtype::NS, &[]),
            record(owner, CLASS_NONE, Rtype::NS, FIRST_SERVER),
        ]
    };
    assert_eq!(apply(APEX, &apex, &deletions(APEX)), apex);
    let soa_deletions = [
        record(APEX, CLASS_ANY, Rtype::SOA, &[]),
        record(APEX, CLASS_NONE, Rtype::SOA, &soa(5)),
    ];
    assert_eq!(apply(APEX, &apex, &soa_deletions), apex);

    // Below the apex, the last NS record can be deleted.
    let delegation = [set(Rtype::NS, &[FIRST_SERVER])];
    for deletion in deletions(HOST) {
        assert!(apply(HOST, &delegation, &[deletion]).is_empty());
    }

    // The apex can lose an NS record that is not its last.
    let two_servers = [set(Rtype::NS, &[FIRST_SERVER, SECOND_SERVER])];
    let deletion = record(APEX, CLASS_NONE, Rtype::NS, SECOND_SERVER);
    assert_eq!(
        apply(APEX, &two_servers, &[deletion]),
        [set(Rtype::NS, &[FIRST_SERVER])]
    );
}

#[test]
fn an_addition_neither_lowers_the_serial_nor_mixes_an_alias_with_data() {
    let apex = [set(Rtype::SOA, &[soa(5).as_slice()])];
    for (new_serial, expected) in [(4, 5), (6, 6)] {
        let after = apply(
            APEX,
            &apex,
            &[record(APEX, CLASS_IN, Rtype::SOA, &soa(new_serial))],
        );
        assert_eq!(after, [set(Rtype::SOA, &[soa(expected).as_slice()])]);
    }
    // An SOA below the apex is ignored.
    assert!(apply(HOST, &[], &[record(HOST, CLASS_IN, Rtype::SOA, &soa(6))]).is_empty());

    // A CNAME cannot coexist with other data, so whichever comes second is ignored.
    let alias = || record(HOST, CLASS_IN, Rtype::CNAME, FIRST_SERVER);
    let address = || record(HOST, CLASS_IN, Rtype::A, ADDRESS_1);
    assert_eq!(
        apply(HOST, &[], &[alias(), address()]),
        [set(Rtype::CNAME, &[FIRST_SERVER])]
    );
    assert_eq!(
        apply(HOST, &[], &[address(), alias()]),
        [set(Rtype::A, &[ADDRESS_1])]
    );
}
