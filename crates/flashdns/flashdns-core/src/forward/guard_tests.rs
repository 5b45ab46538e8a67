//! Tests of the checks that prevent a client from getting a spoofed response, an expired one, or one cached
//! for another tenant.

use std::sync::Arc;

use super::{Cache, FAILURE_TTL_S, ForwardQuery, UpstreamResponse, UpstreamResponseError};
use crate::{name::DnsName, rr::Rtype};

const ID: [u8; 2] = [4, 2];

fn name(text: &str) -> DnsName {
    text.parse().unwrap()
}

fn sample_query() -> ForwardQuery {
    ForwardQuery::new(name("a."), Rtype::A)
}

#[test]
fn a_reply_matches_its_query_in_every_field() {
    let mut reply = sample_query().to_message(ID);
    reply[2] |= 0x80; // The response flag.
    assert!(UpstreamResponse::read(&sample_query(), ID, &reply).is_ok());
    // Changing any one field of that reply makes it unusable.
    for (field, offset, flipped_bits, expected) in [
        ("ID", 1, 1, UpstreamResponseError::Mismatched),
        ("response flag", 2, 0x80, UpstreamResponseError::Mismatched),
        ("truncation flag", 2, 0x02, UpstreamResponseError::Truncated),
        ("question count", 5, 3, UpstreamResponseError::Mismatched),
        ("name", 13, 3, UpstreamResponseError::Mismatched),
        ("type", 16, 3, UpstreamResponseError::Mismatched),
        ("class", 18, 2, UpstreamResponseError::Mismatched),
    ] {
        let mut changed = reply.clone();
        changed[offset] ^= flipped_bits;
        assert_eq!(
            UpstreamResponse::read(&sample_query(), ID, &changed),
            Err(expected),
            "{field}"
        );
    }
}

#[test]
fn a_cached_answer_serves_only_its_tenant_and_only_until_it_expires() {
    let tenant_query = |tenant: &str| sample_query().for_tenant(Some(&name(tenant)));
    let own_query = tenant_query("p.");
    let mut cache = Cache::new(1 << 20);
    let stored_at_s = 0;
    cache.store(
        own_query.clone(),
        Arc::new(UpstreamResponse::failure()),
        stored_at_s,
    );

    // Another tenant, a client without a tenant and a query with the CD bit all miss the entry.
    let unvalidated = ForwardQuery {
        checking_disabled: true,
        ..own_query.clone()
    };
    for other in [tenant_query("q."), sample_query(), unvalidated] {
        assert!(cache.find(&other, stored_at_s).is_none(), "{other:?}");
    }

    let expires_s = stored_at_s + u64::from(FAILURE_TTL_S);
    assert!(cache.find(&own_query, expires_s - 1).is_some());
    assert!(cache.find(&own_query, expires_s).is_none());

    // A follow-up query for another name stays with the tenant.
    assert_eq!(own_query.with_name(name("b.")).tenant, Some(name("p.")));
}
