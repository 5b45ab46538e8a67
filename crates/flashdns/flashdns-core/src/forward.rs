//! Forwarding to upstream resolvers: builds the queries, parses the responses and caches them.
//!
//! ```text
//!   client query ──> ForwardQuery ──> upstream ──> UpstreamResponse ──> Cache ──> responses to clients
//! ```
//! An upstream's response is parsed and then written again for each client, so only its records, response
//! code and AD bit are passed on. This module does not decide whose queries are forwarded, or to which
//! upstream.

use std::{collections::HashMap, sync::Arc};

use crate::{
    alias::Addresses,
    answer::{Outcome, Transport, response_size_limit},
    cookie::Cookies,
    dnssec::denial::negative_ttl,
    extended_error::ExtendedError,
    journal::Rr,
    limits::{MAX_CACHE_TTL_S, MAX_NEGATIVE_CACHE_TTL_S, MAX_UDP_REPLY},
    message::{self, Flags, Section, Writer, rcode},
    name::DnsName,
    rr::{RrSet, Rtype},
    wire::{self, Reader},
};

const CLASS_IN: u16 = 1;
const RECURSION_DESIRED: u16 = 0x0100;
const RECURSION_AVAILABLE: u16 = 0x0080;
const AUTHENTIC_DATA: u16 = 0x0020;
const CHECKING_DISABLED: u16 = 0x0010;
/// How long a failure is cached, so that upstreams are not queried again immediately (RFC 9520, 3.2).
const FAILURE_TTL_S: u32 = 5;

/// A query to forward. It is also the cache key: clients with equal values may share a response.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ForwardQuery {
    name: DnsName,
    rtype: Rtype,
    dnssec_ok: bool,
    checking_disabled: bool,
    /// The zone of the tenant whose VM sent the query, if any. Each tenant has separate cache entries.
    tenant: Option<DnsName>,
}

impl ForwardQuery {
    /// Parses a client's query. Returns `None` if it does not request recursion or cannot be forwarded.
    #[must_use]
    pub fn read(query: &[u8]) -> Option<Self> {
        let (_, flags) = message::header(query)?;
        let is_standard_query = !flags.is_response() && flags.opcode() == 0;
        let is_recursive_query = is_standard_query && flags.has(RECURSION_DESIRED);
        if !is_recursive_query {
            return None;
        }
        let (question, edns) = message::body(query).ok()?;
        let is_forwardable =
            question.class == CLASS_IN && (!question.rtype.is_meta() || question.rtype == Rtype::ANY);
        if !is_forwardable || edns.is_some_and(|edns| edns.version != 0) {
            return None;
        }
        Some(Self {
            name: DnsName::from_wire(question.name).ok()?,
            rtype: question.rtype,
            dnssec_ok: edns.is_some_and(|edns| edns.dnssec_ok),
            checking_disabled: flags.has(CHECKING_DISABLED),
            tenant: None,
        })
    }

    /// Creates a query for one name and type, without the DO and CD bits.
    #[must_use]
    pub fn new(name: DnsName, rtype: Rtype) -> Self {
        Self {
            name,
            rtype,
            dnssec_ok: false,
            checking_disabled: false,
            tenant: None,
        }
    }

    /// Scopes the query to a tenant. Its response is cached for that tenant only, because the age of a shared
    /// entry would reveal which names other tenants look up.
    #[must_use]
    pub fn for_tenant(self, tenant: Option<&DnsName>) -> Self {
        Self {
            tenant: tenant.cloned(),
            ..self
        }
    }

    #[must_use]
    pub fn rtype(&self) -> Rtype {
        self.rtype
    }

    #[must_use]
    pub fn name(&self) -> &DnsName {
        &self.name
    }

    /// Returns the same query for another name.
    #[must_use]
    pub fn with_name(&self, name: DnsName) -> Self {
        Self { name, ..self.clone() }
    }

    /// Encodes the query for an upstream.
    #[must_use]
    pub fn to_message(&self, id: [u8; 2]) -> Vec<u8> {
        let cd_flag = if self.checking_disabled {
            CHECKING_DISABLED
        } else {
            0
        };
        let mut query = id.to_vec();
        query.extend((RECURSION_DESIRED | cd_flag).to_be_bytes());

        // The record counts of the four sections: one question, and the OPT record as additional data.
        query.extend([0, 1, 0, 0, 0, 0, 0, 1]);
        query.extend_from_slice(self.name.wire());
        query.extend(self.rtype.0.to_be_bytes());
        query.extend(CLASS_IN.to_be_bytes());

        // The OPT record (RFC 6891).
        let [.., size_high, size_low] = MAX_UDP_REPLY.to_be_bytes();
        let do_flag = if self.dnssec_ok { 0x80 } else { 0 };
        query.push(0); // The owner, which is the root
        query.extend([0, 41]); // TYPE
        query.extend([size_high, size_low]); // UDP payload size
        query.extend([0, 0, do_flag, 0]); // Extended RCODE, version and flags
        query.extend([0, 0]); // RDLENGTH
        query
    }
}

/// The reason why a message from an upstream cannot be used as the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamResponseError {
    /// The message is not a response with the query's ID and question. The caller should ignore it.
    #[error("the reply does not match the query")]
    Mismatched,
    /// The TC flag is set. The caller should retry over TCP.
    #[error("the reply is truncated")]
    Truncated,
    #[error("the reply is malformed")]
    Malformed,
}

/// Cheap check of whether a response may end in a CNAME whose target is outside its zone.
#[must_use]
pub fn may_end_in_unresolved_cname(reply: &[u8]) -> bool {
    let reader = Reader::new(reply);
    // A negative response is complete. It is recognized by the SOA in its authority section.
    if reader.answer_count() == 0 || reader.authority_count() != 0 {
        return false;
    }
    let Some((question, answers_offset)) = message::question(reply) else {
        return false;
    };
    // A chain starts with a CNAME or DNAME, so checking the first record is enough.
    let first_type = message::skip_name(reply, answers_offset)
        .and_then(|type_offset| wire::u16_at(reply, type_offset))
        .map(Rtype);
    matches!(first_type, Some(Rtype::CNAME | Rtype::DNAME)) && first_type != Some(question.rtype)
}

/// A parsed response from an upstream. It may be partial while a CNAME chain is being followed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpstreamResponse {
    rcode: u16,
    /// The reason for `rcode`, if this server has produced it. An upstream's reason is not passed on.
    error: Option<ExtendedError>,
    is_authentic: bool,
    records: Vec<(Section, Rr)>,
    /// How long the response may be cached, in seconds.
    lifetime_s: u32,
}

impl UpstreamResponse {
    /// The SERVFAIL response to use when no upstream responds.
    #[must_use]
    pub fn failure() -> Self {
        Self {
            rcode: rcode::SERVFAIL,
            error: Some(ExtendedError::UpstreamUnreachable),
            is_authentic: false,
            records: Vec::new(),
            lifetime_s: FAILURE_TTL_S,
        }
    }

    /// Attaches the reason for a response of the local zones.
    #[must_use]
    pub fn with_error(self, error: Option<ExtendedError>) -> Self {
        Self { error, ..self }
    }

    /// Parses `reply` and checks that it matches the query and its `id`.
    pub fn read(
        forward_query: &ForwardQuery,
        id: [u8; 2],
        reply: &[u8],
    ) -> Result<Self, UpstreamResponseError> {
        let (reply_id, flags) = message::header(reply).ok_or(UpstreamResponseError::Mismatched)?;
        let mut reader = Reader::new(reply);
        if reply_id != id || !flags.is_response() || reader.question_count() != 1 {
            return Err(UpstreamResponseError::Mismatched);
        }
        let question = reader.question().ok_or(UpstreamResponseError::Mismatched)?;
        if question != (forward_query.name.clone(), forward_query.rtype, CLASS_IN) {
            return Err(UpstreamResponseError::Mismatched);
        }
        if flags.has(Flags::TC) {
            return Err(UpstreamResponseError::Truncated);
        }

        let mut records = Vec::new();
        for (section, count) in [
            (Section::Answer, reader.answer_count()),
            (Section::Authority, reader.authority_count()),
            (Section::Additional, reader.additional_count()),
        ] {
            for _ in 0..count {
                let record = reader.record().ok_or(UpstreamResponseError::Malformed)?;
                // OPT and TSIG records apply to one hop only and are not passed on.
                if record.rtype.is_meta() || record.class != CLASS_IN {
                    continue;
                }
                let rdata = wire::decompress_rdata(reply, &record).ok_or(UpstreamResponseError::Malformed)?;
                let ttl_s = record.effective_ttl_s().min(MAX_CACHE_TTL_S);
                let rr = Rr {
                    owner: record.owner,
                    rtype: record.rtype,
                    ttl_s,
                    rdata: rdata.into(),
                };
                records.push((section, rr));
            }
        }

        let mut response = Self {
            rcode: flags.rcode(),
            error: None,
            is_authentic: flags.has(AUTHENTIC_DATA),
            records,
            lifetime_s: 0,
        };
        response.lifetime_s = response.lifetime();
        Ok(response)
    }

    /// Whether the upstream failed, so that another one should be tried.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        !matches!(self.rcode, rcode::NOERROR | rcode::NXDOMAIN)
    }

    /// Returns the addresses of type `rtype` at the end of the CNAME chain, with the TTL reduced by `age_s`.
    #[must_use]
    pub fn addresses(&self, rtype: Rtype, age_s: u32) -> Addresses {
        // Use the lowest TTL of the chain, because a CNAME may expire before the addresses do.
        let ttl_s = self
            .records_in(Section::Answer)
            .map(|rr| rr.ttl_s)
            .min()
            .unwrap_or(0);
        let rdatas: Vec<_> = self
            .records_in(Section::Answer)
            .filter(|rr| rr.rtype == rtype)
            .map(|rr| rr.rdata.clone())
            .collect();
        let authority_has = |record_type: Rtype| {
            self.records_in(Section::Authority)
                .any(|rr| rr.rtype == record_type)
        };
        // A referral does not prove that the name has no addresses (RFC 2308, 2.2).
        let is_referral =
            self.rcode == rcode::NOERROR && authority_has(Rtype::NS) && !authority_has(Rtype::SOA);
        if self.is_failure() || (rdatas.is_empty() && is_referral) {
            return Addresses::failed();
        }
        // A set cannot be empty, so `None` records that the name has no addresses of this type.
        let addresses = RrSet::new(rtype, ttl_s.saturating_sub(age_s), rdatas).ok();
        Addresses::resolved(addresses)
    }

    /// The addresses in the answer section.
    pub fn ip_addresses(&self) -> impl Iterator<Item = std::net::IpAddr> {
        self.records_in(Section::Answer)
            .filter_map(|rr| crate::rr::ip_address(rr.rtype, &rr.rdata))
    }

    fn records_in(&self, section: Section) -> impl DoubleEndedIterator<Item = &Rr> {
        self.records
            .iter()
            .filter(move |(record_section, _)| *record_section == section)
            .map(|(_, rr)| rr)
    }

    /// Returns the target of a final CNAME that the response does not resolve, or `None` if the response is
    /// complete.
    #[must_use]
    pub fn unresolved_target(&self, forward_query: &ForwardQuery) -> Option<DnsName> {
        let has_error = self.rcode != rcode::NOERROR;
        let cname_is_the_answer = matches!(forward_query.rtype, Rtype::CNAME | Rtype::ANY);
        let is_negative = self
            .records_in(Section::Authority)
            .any(|rr| rr.rtype == Rtype::SOA);
        if has_error || cname_is_the_answer || is_negative {
            return None;
        }
        let last = self
            .records_in(Section::Answer)
            .rfind(|rr| rr.rtype != Rtype::RRSIG)?;
        if last.rtype != Rtype::CNAME {
            return None;
        }
        DnsName::from_wire(&last.rdata).ok()
    }

    /// Extends a CNAME chain with `rest`, the response for the target of the final CNAME. The TTLs of `rest`
    /// are reduced by `age_s`. If `self` has no records, the chain starts with `rest`.
    #[must_use]
    pub fn followed_by(mut self, rest: &Self, age_s: u32) -> Self {
        // The AD bit of `rest` says nothing about earlier records, so it is kept only if there are none.
        self.is_authentic = rest.is_authentic && self.records.is_empty();
        self.records.retain(|(section, _)| *section == Section::Answer);
        let aged = rest.records.iter().map(|(section, rr)| {
            let ttl_s = rr.ttl_s.saturating_sub(age_s);
            (*section, Rr { ttl_s, ..rr.clone() })
        });
        self.records.extend(aged);
        self.rcode = rest.rcode;
        self.error = rest.error;
        self
    }

    /// Computes how long the response may be cached, in seconds.
    fn lifetime(&self) -> u32 {
        if self.is_failure() {
            return FAILURE_TTL_S;
        }
        let answer_ttl_s = self.records_in(Section::Answer).map(|rr| rr.ttl_s).min();
        let soa = self
            .records_in(Section::Authority)
            .find(|rr| rr.rtype == Rtype::SOA);
        if let Some(soa) = soa {
            // The response is negative. It can still have answers, if a CNAME chain leads to the missing
            // data.
            let negative_ttl_s = negative_ttl(soa.ttl_s, &soa.rdata).min(MAX_NEGATIVE_CACHE_TTL_S);
            return answer_ttl_s.map_or(negative_ttl_s, |ttl_s| ttl_s.min(negative_ttl_s));
        }
        match answer_ttl_s {
            Some(ttl_s) if self.rcode == rcode::NOERROR => ttl_s,
            // RFC 2308, 5: a negative response without an SOA is not cached.
            _ => 0,
        }
    }

    fn estimated_size(&self) -> usize {
        let record_size = |rr: &Rr| size_of::<(Section, Rr)>() + rr.owner.wire().len() + rr.rdata.len();
        let records_size: usize = self.records.iter().map(|(_, rr)| record_size(rr)).sum();
        size_of::<Self>() + records_size
    }

    /// Writes the response to a client's `query`, with the TTLs reduced by `age_s`.
    pub fn write(
        &self,
        query: &[u8],
        age_s: u32,
        transport: Transport,
        cookies: Option<Cookies<'_>>,
        server_id: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Outcome {
        let (Some((id, flags)), Ok((question, edns))) = (message::header(query), message::body(query)) else {
            out.clear();
            return Outcome::NoReply;
        };
        let cookie_option = edns.and_then(|edns| edns.cookie);
        let response_cookie = cookie_option
            .zip(cookies)
            .map(|(option, cookies)| cookies.response_cookie(option));
        let mut writer = Writer::new(
            out,
            response_size_limit(transport, edns),
            id,
            flags,
            Some(question),
            edns,
        )
        .with_cookie(response_cookie);
        writer.offer_nsid(server_id);
        if let Some(error) = self.error {
            writer.set_error(error);
        }
        writer.set_flag(RECURSION_AVAILABLE);
        // RFC 6840, 5.8: set AD only if the query had the AD or DO bit.
        if self.is_authentic && (flags.has(AUTHENTIC_DATA) || edns.is_some_and(|edns| edns.dnssec_ok)) {
            writer.set_flag(AUTHENTIC_DATA);
        }

        for (section, rr) in &self.records {
            let ttl_s = rr.ttl_s.saturating_sub(age_s);
            let is_full = writer
                .put(*section, rr.owner.wire(), rr.rtype, ttl_s, &rr.rdata)
                .is_err();
            if is_full {
                // Additional records are optional, so leaving them out does not truncate the response.
                if *section != Section::Additional {
                    writer.truncate();
                }
                break;
            }
        }
        writer.finish(self.rcode);
        Outcome::Reply {
            rcode: self.rcode,
            rtype: Some(question.rtype),
        }
    }
}

/// Cached responses with the Unix time at which each was stored.
type Generation = HashMap<ForwardQuery, (Arc<UpstreamResponse>, u64)>;

/// A size-limited cache of upstream responses.
///
/// It approximates LRU with two generations. When the newer one reaches half of the limit, it replaces the
/// older one. A hit in the older generation moves the entry to the newer one.
#[derive(Debug)]
pub struct Cache {
    newer: Generation,
    older: Generation,
    /// Estimated size of the newer generation.
    newer_bytes: usize,
    limit_bytes: usize,
}

impl Cache {
    /// Creates a cache of about `limit_bytes` bytes at most.
    #[must_use]
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            newer: Generation::new(),
            older: Generation::new(),
            newer_bytes: 0,
            limit_bytes,
        }
    }

    /// Returns an unexpired response and its age in seconds.
    pub fn find(&mut self, forward_query: &ForwardQuery, now_s: u64) -> Option<(Arc<UpstreamResponse>, u32)> {
        let is_in_newer = self.newer.contains_key(forward_query);
        let (response, stored_at_s) = if is_in_newer {
            self.newer.get(forward_query).cloned()?
        } else {
            self.older.remove(forward_query)?
        };
        // If the clock was set back, the age is 0.
        let age_s = u32::try_from(now_s.saturating_sub(stored_at_s)).unwrap_or(u32::MAX);
        if age_s >= response.lifetime_s {
            return None;
        }
        if !is_in_newer {
            self.insert(forward_query.clone(), response.clone(), stored_at_s);
        }
        Some((response, age_s))
    }

    /// Stores a response, unless its lifetime is 0.
    pub fn store(&mut self, forward_query: ForwardQuery, response: Arc<UpstreamResponse>, now_s: u64) {
        if response.lifetime_s > 0 {
            self.insert(forward_query, response, now_s);
        }
    }

    fn insert(&mut self, forward_query: ForwardQuery, response: Arc<UpstreamResponse>, stored_at_s: u64) {
        let entry_size =
            response.estimated_size() + size_of::<ForwardQuery>() + forward_query.name.wire().len();
        if self.newer_bytes + entry_size > self.limit_bytes / 2 {
            self.older = std::mem::take(&mut self.newer);
            self.newer_bytes = 0;
        }
        // A replaced entry is counted twice until the next rotation. That can only make the cache smaller
        // than its limit.
        self.newer_bytes += entry_size;
        self.newer.insert(forward_query, (response, stored_at_s));
    }
}

#[cfg(test)]
mod guard_tests;
