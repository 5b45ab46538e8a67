//! Tests of the checks that prevent a client from getting a spoofed response, an expired one, or one cached
//! for another tenant.

use std::sync::Arc;

use super::{Answer, Asked, Cache, FAILURE_S, NoAnswer};
use crate::{name::DnsName, rr::Rtype};

const ID: [u8; 2] = [4, 2];

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

fn asked() -> Asked {
    Asked::new(name("a."), Rtype::A)
}

#[test]
fn a_reply_matches_its_query_in_every_field() {
    let mut reply = asked().query(ID);
    reply[2] |= 0x80;
    assert!(Answer::read(&asked(), ID, &reply).is_ok());
    for (field, at, flipped_bits, expected) in [
        ("ID", 1, 1, NoAnswer::Foreign),
        ("response flag", 2, 0x80, NoAnswer::Foreign),
        ("truncation flag", 2, 0x02, NoAnswer::Truncated),
        ("question count", 5, 3, NoAnswer::Foreign),
        ("name", 13, 3, NoAnswer::Foreign),
        ("type", 16, 3, NoAnswer::Foreign),
        ("class", 18, 2, NoAnswer::Foreign),
    ] {
        let mut changed = reply.clone();
        changed[at] ^= flipped_bits;
        assert_eq!(Answer::read(&asked(), ID, &changed), Err(expected), "{field}");
    }
}

#[test]
fn a_cached_answer_serves_only_its_tenant_and_only_until_it_expires() {
    let by = |tenant: &str| asked().by(Some(&name(tenant)));
    let mut cache = Cache::new(1 << 20);
    cache.keep(by("p."), Arc::new(Answer::failure()), 0);
    let unvalidated = Asked {
        checking_disabled: true,
        ..by("p.")
    };
    for other in [by("q."), asked(), unvalidated] {
        assert!(cache.find(&other, 0).is_none(), "{other:?}");
    }
    let expires_s = u64::from(FAILURE_S);
    assert!(cache.find(&by("p."), expires_s - 1).is_some());
    assert!(cache.find(&by("p."), expires_s).is_none());
    assert_eq!(by("p.").about(name("b.")).tenant, Some(name("p.")));
}
