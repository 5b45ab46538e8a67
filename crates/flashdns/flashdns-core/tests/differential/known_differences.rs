//! The accepted differences between FlashDNS and the reference servers, each with its reason. Each rule is as
//! narrow as possible and is checked against the zone, so that it does not hide other differences.

use std::collections::BTreeSet;

use super::{
    reference_server::ServerKind,
    reply::{Record, Reply, format_name},
};
use crate::common::codes::{ANY, CNAME, DNAME, NOERROR, NXDOMAIN, SERVFAIL, YXDOMAIN};

/// In the generated data, only query names reach this length.
const LONG_NAME_BYTES: usize = 200;

/// Returns the reason why the two replies may differ, or `None` if the difference is unexplained.
pub fn explain_difference(
    kind: ServerKind,
    rtype: u16,
    zone: &str,
    ours: &Reply,
    theirs: &Reply,
) -> Option<&'static str> {
    let agrees = ours.agrees(theirs);
    let our_additional = &ours.additional;
    let their_additional = &theirs.additional;
    let same_emptiness = ours.answer.is_empty() == theirs.answer.is_empty();
    if rtype == ANY && ours.rcode == theirs.rcode && (theirs.tc || same_emptiness) {
        return Some("each server chooses its own RRset to answer ANY (RFC 8482, 4.1)");
    }
    if kind != ServerKind::Nsd && ours.answer.iter().any(is_self_referential_dname) {
        return Some("like NSD, FlashDNS follows a DNAME into its own subtree only once");
    }
    let answers = || ours.answer.iter().chain(&theirs.answer);
    if ours.answer != theirs.answer && answers().any(|dname| is_revisited_dname(dname, answers())) {
        return Some("each server has its own limit for a chain that revisits a DNAME; ours is 16 names");
    }
    if ours.tc && theirs.tc {
        return Some("the response code of a truncated reply depends on how much of the chain was followed");
    }
    match kind {
        ServerKind::Nsd if agrees && ours.aa && their_additional.is_empty() => {
            Some("NSD with minimal-responses adds addresses to referrals only")
        }
        ServerKind::Nsd | ServerKind::Knot
            if agrees
                && our_additional.is_subset(their_additional)
                && are_synthesized(their_additional.difference(our_additional), zone) =>
        {
            Some("FlashDNS and BIND synthesize no glue from a wildcard below a zone cut")
        }
        ServerKind::Bind
            if agrees
                && their_additional.is_subset(our_additional)
                && are_synthesized(our_additional.difference(their_additional), zone) =>
        {
            Some("BIND adds no addresses that are synthesized from a wildcard")
        }
        ServerKind::Bind
            if agrees
                && their_additional.is_subset(our_additional)
                && are_optional(our_additional.difference(their_additional), ours) =>
        {
            Some("BIND with minimal-responses adds only the glue below the cut")
        }
        // This does not apply if Knot synthesized a CNAME for the long name, which would mean that the name
        // fits.
        ServerKind::Knot
            if ours.rcode == YXDOMAIN
                && ours.answer.is_subset(&theirs.answer)
                && theirs
                    .answer
                    .difference(&ours.answer)
                    .all(|(owner, ..)| owner.len() < LONG_NAME_BYTES) =>
        {
            Some("after a DNAME overflows (RFC 6672, 2.2), Knot goes on to look up the DNAME's target")
        }
        ServerKind::Knot
            if ours.tc
                && !theirs.tc
                && ours.rcode == theirs.rcode
                && theirs.authority.is_empty()
                && ours.answer.is_subset(&theirs.answer) =>
        {
            Some("Knot does not set TC when the SOA alone does not fit")
        }
        ServerKind::Bind if is_servfail_for_loop(ours, theirs) => {
            Some("BIND answers a CNAME loop with SERVFAIL")
        }
        ServerKind::Bind if rtype == ANY && ours.answer.iter().any(|(_, rtype, ..)| *rtype == DNAME) => {
            Some("BIND does not follow a DNAME for ANY")
        }
        _ if theirs.tc
            && !ours.tc
            && (ours.rcode == theirs.rcode || is_truncated_mid_chain(ours, theirs))
            && theirs.answer.is_subset(&ours.answer)
            && theirs.authority.is_subset(&ours.authority) =>
        {
            Some("the other server compresses names less, and so truncates sooner")
        }
        _ => None,
    }
}

/// Returns whether their reply was truncated before the last alias of the chain, and so lacks the final
/// response code.
fn is_truncated_mid_chain(ours: &Reply, theirs: &Reply) -> bool {
    let mut missing = ours.answer.difference(&theirs.answer);
    theirs.rcode == NOERROR
        && matches!(ours.rcode, NXDOMAIN | YXDOMAIN)
        && missing.any(|(_, rtype, ..)| matches!(*rtype, CNAME | DNAME))
}

/// Returns whether they failed on a CNAME chain that we answered, with the same records unless a reply is
/// truncated.
fn is_servfail_for_loop(ours: &Reply, theirs: &Reply) -> bool {
    if theirs.rcode != SERVFAIL || ours.rcode != NOERROR {
        return false;
    }
    let is_truncated_loop = theirs.tc && theirs.answer.is_subset(&ours.answer) && is_loop(&ours.answer);
    ours.tc || ours.answer == theirs.answer || is_truncated_loop
}

/// Returns whether the CNAMEs in the answer form a loop.
fn is_loop(answer: &BTreeSet<Record>) -> bool {
    let aliases = || answer.iter().filter(|(_, rtype, ..)| *rtype == CNAME);
    aliases().next().is_some() && aliases().all(|(.., target)| aliases().any(|(owner, ..)| owner == target))
}

/// Returns whether a record is a DNAME whose target is at or below its owner.
fn is_self_referential_dname(record: &Record) -> bool {
    let (owner, rtype, _, target) = record;
    *rtype == DNAME && target.ends_with(owner)
}

/// Returns whether a record is a DNAME that rewrote more than one name in the chain.
fn is_revisited_dname<'r>(record: &Record, answers: impl Iterator<Item = &'r Record>) -> bool {
    let (owner, rtype, ..) = record;
    let rewritten: BTreeSet<&Vec<u8>> = answers
        .filter(|(name, rtype, ..)| *rtype == CNAME && name.len() > owner.len() && name.ends_with(owner))
        .map(|(name, ..)| name)
        .collect();
    *rtype == DNAME && rewritten.len() > 1
}

/// Returns whether a resolver can do without all of `records`: the reply is authoritative, or no owner is
/// below the zone cut.
fn are_optional<'r>(mut records: impl Iterator<Item = &'r Record>, reply: &Reply) -> bool {
    let cuts: Vec<&Vec<u8>> = reply.authority.iter().map(|(owner, ..)| owner).collect();
    records.all(|(owner, ..)| reply.aa || !cuts.iter().any(|cut| owner.ends_with(cut)))
}

/// Returns whether none of the owners appears in the zone file, so that the records can only come from a
/// wildcard.
fn are_synthesized<'r>(mut records: impl Iterator<Item = &'r Record>, zone: &str) -> bool {
    let mut lines = zone.lines();
    let origin = lines
        .next()
        .and_then(|line| line.strip_prefix("$ORIGIN "))
        .unwrap();
    let owners: BTreeSet<String> = lines
        .filter_map(|line| line.split(' ').next())
        .map(|owner| format!("{owner}.{origin}"))
        .collect();
    records.all(|(owner, ..)| !owners.contains(&format_name(owner)))
}
