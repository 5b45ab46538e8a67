//! What keeps a transfer that does not fit from changing the copy of a zone.

use super::{Incoming, IncomingError, Query, query};
use crate::{journal::Rr, name::DnsName, rr::Rtype, secondary::SecondaryTree};

const ID: [u8; 2] = [4, 2];
/// Stands for a record other than an SOA in a list of serials.
const DATA: u32 = 0;

fn zone() -> DnsName {
    "example.".parse().unwrap()
}

fn record(serial: u32) -> Rr {
    let (rtype, rdata) = match serial {
        DATA => (Rtype::A, vec![192, 0, 2, 1]),
        _ => (
            Rtype::SOA,
            [&[0, 0][..], &serial.to_be_bytes(), &[0; 16]].concat(),
        ),
    };
    Rr {
        owner: zone(),
        rtype,
        ttl_s: 60,
        rdata: rdata.into(),
    }
}

/// Whether these records change an empty copy with serial 5.
fn changes_the_copy(records: &[u32]) -> Result<bool, IncomingError> {
    let mut incoming = Incoming::new(zone(), ID, Query::Changes(5));
    for serial in records {
        incoming.record(record(*serial))?;
    }
    Ok(incoming.changes(SecondaryTree::empty(&zone()).tree())?.is_some())
}

#[test]
fn a_transfer_counts_only_with_an_unbroken_chain_of_serials() {
    assert_eq!(changes_the_copy(&[7, 5, 6, DATA, 6, 7, 7]), Ok(true));
    assert_eq!(changes_the_copy(&[7, DATA, 7]), Ok(true));
    let broken: [(&str, &[u32]); 7] = [
        ("begins at another serial", &[7, 4, 7, DATA, 7]),
        ("leaves a step out", &[8, 5, 6, DATA, 7, 8, 8]),
        ("ends before the last step", &[7, 5, 6, DATA, 7]),
        ("stops after a step", &[7, 5, 6, DATA, 6]),
        ("is whole but cut off", &[7, DATA]),
        ("is whole but changed on the way", &[7, DATA, 8]),
        ("goes on after its end", &[7, DATA, 7, DATA]),
    ];
    for (what, records) in broken {
        assert_eq!(changes_the_copy(records), Err(IncomingError::Order), "{what}");
    }
}

#[test]
fn changes_that_lead_to_an_older_serial_change_nothing() {
    assert_eq!(changes_the_copy(&[6, 5, 6, DATA, 6]), Ok(true));
    assert_eq!(changes_the_copy(&[4, 5, 4, DATA, 4]), Ok(false));
}

#[test]
fn a_reply_to_another_query_is_not_read() {
    let reply = |zone: &DnsName, id| {
        let mut message = query(zone, id, Query::Whole);
        message[2] |= 0x80;
        message
    };
    let take = |message: &[u8]| Incoming::new(zone(), ID, Query::Whole).take(message);
    assert_eq!(take(&reply(&zone(), ID)), Ok(false));
    let other_zone = reply(&"other.".parse().unwrap(), ID);
    for message in [
        reply(&zone(), [4, 3]),
        other_zone,
        query(&zone(), ID, Query::Whole),
    ] {
        assert_eq!(take(&message), Err(IncomingError::Foreign));
    }
}
