//! The accepted differences between FlashDNS and the reference servers, each with its reason. Each rule is as
//! narrow as possible and is checked against the zone, so that it does not hide other differences.
//!
//! `ours` is the reply of FlashDNS and `theirs` that of the reference server. Names are in wire format.

use std::collections::BTreeSet;

use super::{
    reference_server::ServerKind,
    reply::{Record, Reply, format_name},
};
use crate::common::codes::{ANY, CNAME, DNAME, NOERROR, NXDOMAIN, SERVFAIL, YXDOMAIN};

/// The generator makes some query names this long on purpose. No name in a generated zone is this long.
const LONG_NAME_BYTES: usize = 200;
const WILDCARD_GLUE_REASON: &str = "FlashDNS and BIND synthesize no glue from a wildcard below a zone cut";

/// Returns the reason why the two replies may differ, or `None` if the difference is unexplained.
pub fn explain_difference(
    kind: ServerKind,
    query_type: u16,
    zone_text: &str,
    ours: &Reply,
    theirs: &Reply,
) -> Option<&'static str> {
    let both_or_neither_answer = ours.answer.is_empty() == theirs.answer.is_empty();
    if query_type == ANY && ours.rcode == theirs.rcode && (theirs.tc || both_or_neither_answer) {
        return Some("each server chooses its own RRset to answer ANY (RFC 8482, 4.1)");
    }
    if kind != ServerKind::Nsd && ours.answer.iter().any(is_self_referential_dname) {
        return Some("like NSD, FlashDNS follows a DNAME into its own subtree only once");
    }
    let both_answers: Vec<&Record> = ours.answer.iter().chain(&theirs.answer).collect();
    let revisits_dname = both_answers
        .iter()
        .any(|record| is_revisited_dname(record, &both_answers));
    if ours.answer != theirs.answer && revisits_dname {
        return Some("each server has its own limit for a chain that revisits a DNAME; ours is 16 names");
    }
    if ours.tc && theirs.tc {
        return Some("the response code of a truncated reply depends on how much of the chain was followed");
    }

    let server_specific = match kind {
        ServerKind::Nsd => explain_nsd(zone_text, ours, theirs),
        ServerKind::Knot => explain_knot(zone_text, ours, theirs),
        ServerKind::Bind => explain_bind(query_type, zone_text, ours, theirs),
    };
    if server_specific.is_some() {
        return server_specific;
    }
    if is_truncated_sooner(ours, theirs) {
        return Some("the other server compresses names less, and so truncates sooner");
    }
    None
}

fn explain_nsd(zone_text: &str, ours: &Reply, theirs: &Reply) -> Option<&'static str> {
    if ours.agrees_apart_from_additional(theirs) && ours.aa && theirs.additional.is_empty() {
        return Some("NSD with minimal-responses adds addresses to referrals only");
    }
    if they_add_wildcard_glue(zone_text, ours, theirs) {
        return Some(WILDCARD_GLUE_REASON);
    }
    None
}

fn explain_knot(zone_text: &str, ours: &Reply, theirs: &Reply) -> Option<&'static str> {
    if they_add_wildcard_glue(zone_text, ours, theirs) {
        return Some(WILDCARD_GLUE_REASON);
    }
    let they_have_our_answers = ours.answer.is_subset(&theirs.answer);

    // We answer YXDOMAIN if a DNAME would make a long query name exceed the length limit. Knot may add
    // records of the DNAME's target, whose owners are short. An extra record with a long owner would mean
    // that Knot rewrote the query name after all, and that difference is not accepted.
    let mut their_extra_answers = theirs.answer.difference(&ours.answer);
    let they_rewrote_long_name = their_extra_answers.any(|record| record.owner.len() >= LONG_NAME_BYTES);
    if ours.rcode == YXDOMAIN && they_have_our_answers && !they_rewrote_long_name {
        return Some("after a DNAME overflows (RFC 6672, 2.2), Knot goes on to look up the DNAME's target");
    }

    let only_we_truncate = ours.tc && !theirs.tc;
    if only_we_truncate && ours.rcode == theirs.rcode && theirs.authority.is_empty() && they_have_our_answers
    {
        return Some("Knot does not set TC when the SOA alone does not fit");
    }
    None
}

fn explain_bind(query_type: u16, zone_text: &str, ours: &Reply, theirs: &Reply) -> Option<&'static str> {
    if ours.agrees_apart_from_additional(theirs) && theirs.additional.is_subset(&ours.additional) {
        let our_extra_additional = || ours.additional.difference(&theirs.additional);
        if are_synthesized(our_extra_additional(), zone_text) {
            return Some("BIND adds no addresses that are synthesized from a wildcard");
        }
        if are_optional(our_extra_additional(), ours) {
            return Some("BIND with minimal-responses adds only the glue below the cut");
        }
    }
    if is_servfail_for_loop(ours, theirs) {
        return Some("BIND answers a CNAME loop with SERVFAIL");
    }
    if query_type == ANY && ours.answer.iter().any(|record| record.rtype == DNAME) {
        return Some("BIND does not follow a DNAME for ANY");
    }
    None
}

/// Returns whether the replies differ only in additional records that they synthesized from a wildcard.
fn they_add_wildcard_glue(zone_text: &str, ours: &Reply, theirs: &Reply) -> bool {
    ours.agrees_apart_from_additional(theirs)
        && ours.additional.is_subset(&theirs.additional)
        && are_synthesized(theirs.additional.difference(&ours.additional), zone_text)
}

/// Returns whether only their reply is truncated, and has a part of our records.
fn is_truncated_sooner(ours: &Reply, theirs: &Reply) -> bool {
    theirs.tc
        && !ours.tc
        && (ours.rcode == theirs.rcode || is_truncated_mid_chain(ours, theirs))
        && theirs.answer.is_subset(&ours.answer)
        && theirs.authority.is_subset(&ours.authority)
}

/// Returns whether their reply was truncated before the last alias of the chain, and so lacks the final
/// response code.
fn is_truncated_mid_chain(ours: &Reply, theirs: &Reply) -> bool {
    let mut missing = ours.answer.difference(&theirs.answer);
    theirs.rcode == NOERROR
        && matches!(ours.rcode, NXDOMAIN | YXDOMAIN)
        && missing.any(|record| matches!(record.rtype, CNAME | DNAME))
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

/// Returns whether the CNAMEs in the answer form a loop: the target of each is the owner of a CNAME too.
fn is_loop(answer: &BTreeSet<Record>) -> bool {
    let cnames: Vec<&Record> = answer.iter().filter(|record| record.rtype == CNAME).collect();
    let owners: BTreeSet<&Vec<u8>> = cnames.iter().map(|cname| &cname.owner).collect();
    let targets: BTreeSet<&Vec<u8>> = cnames.iter().map(|cname| &cname.data).collect();
    !cnames.is_empty() && targets.is_subset(&owners)
}

/// Returns whether a record is a DNAME whose target is at or below its owner.
fn is_self_referential_dname(record: &Record) -> bool {
    let target = &record.data;
    record.rtype == DNAME && target.ends_with(&record.owner)
}

/// Returns whether a record is a DNAME that rewrote more than one name in the chain.
fn is_revisited_dname(record: &Record, answers: &[&Record]) -> bool {
    if record.rtype != DNAME {
        return false;
    }
    // For each name that it rewrites, a DNAME synthesizes a CNAME whose owner is below the DNAME's.
    let is_below_dname = |name: &[u8]| name.len() > record.owner.len() && name.ends_with(&record.owner);
    let rewritten_names: BTreeSet<&Vec<u8>> = answers
        .iter()
        .filter(|answer| answer.rtype == CNAME && is_below_dname(&answer.owner))
        .map(|cname| &cname.owner)
        .collect();
    rewritten_names.len() > 1
}

/// Returns whether a resolver can do without all of `records`: the reply is authoritative, or no owner is
/// below the zone cut.
fn are_optional<'r>(mut records: impl Iterator<Item = &'r Record>, reply: &Reply) -> bool {
    if reply.aa {
        return true;
    }
    // The reply is a referral, whose authority records are owned by the zone cut.
    let is_below_cut = |name: &[u8]| reply.authority.iter().any(|cut| name.ends_with(&cut.owner));
    records.all(|record| !is_below_cut(&record.owner))
}

/// Returns whether none of the owners appears in the zone file, so that the records can only come from a
/// wildcard.
fn are_synthesized<'r>(mut records: impl Iterator<Item = &'r Record>, zone_text: &str) -> bool {
    // A generated file has `$ORIGIN` on its first line. Every other line starts with a relative owner.
    let mut lines = zone_text.lines();
    let origin = lines
        .next()
        .and_then(|line| line.strip_prefix("$ORIGIN "))
        .unwrap();
    let owners: BTreeSet<String> = lines
        .filter_map(|line| line.split(' ').next())
        .map(|owner| format!("{owner}.{origin}"))
        .collect();
    records.all(|record| !owners.contains(&format_name(&record.owner)))
}
