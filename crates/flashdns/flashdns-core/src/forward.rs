//! Forwarding to upstream resolvers: builds the queries, parses the responses and caches them.
//!
//! ```text
//!   client query ──> ForwardQuery ──> upstream ──> UpstreamResponse ──> Cache ──> responses to this and later clients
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
    /// The tenant whose guests sent the query. Each tenant has separate cache entries.
    tenant: Option<DnsName>,
}

impl ForwardQuery {
    /// Parses a client's query. Returns `None` if it does not request recursion or cannot be forwarded.
    #[must_use]
    pub fn read(query: &[u8]) -> Option<Self> {
        let (_, flags) = message::header(query)?;
        let is_recursive_query = !flags.is_response() && flags.opcode() == 0 && flags.has(RECURSION_DESIRED);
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

        // One question and one additional record.
        query.extend([0, 1, 0, 0, 0, 0, 0, 1]);
        query.extend_from_slice(self.name.wire());
        query.extend(self.rtype.0.to_be_bytes());
        query.extend(CLASS_IN.to_be_bytes());
        // The OPT record (RFC 6891): root owner, type, UDP payload size, version 0, DO bit, no options.
        let [.., high, low] = MAX_UDP_REPLY.to_be_bytes();
        let do_flag = if self.dnssec_ok { 0x80 } else { 0 };
        query.extend([0, 0, 41, high, low, 0, 0, do_flag, 0, 0, 0]);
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
            is_authentic: false,
            records: Vec::new(),
            lifetime_s: FAILURE_TTL_S,
        }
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

        let mut answer = Self {
            rcode: flags.rcode(),
            is_authentic: flags.has(AUTHENTIC_DATA),
            records,
            lifetime_s: 0,
        };
        answer.lifetime_s = answer.lifetime();
        Ok(answer)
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
        Addresses::resolved(RrSet::new(rtype, ttl_s.saturating_sub(age_s), rdatas).ok())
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
        let is_authority_soa =
            |(section, rr): &(Section, Rr)| *section == Section::Authority && rr.rtype == Rtype::SOA;
        if self.is_failure()
            || self.rcode != rcode::NOERROR
            || matches!(forward_query.rtype, Rtype::CNAME | Rtype::ANY)
            || self.records.iter().any(is_authority_soa)
        {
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

    /// Appends `rest`, the response for the target of this response's final CNAME, with its TTLs reduced by
    /// `age_s`. `self` may also be empty.
    #[must_use]
    pub fn followed_by(mut self, rest: &Self, age_s: u32) -> Self {
        self.is_authentic = rest.is_authentic && self.records.is_empty();
        self.records.retain(|(section, _)| *section == Section::Answer);
        let aged = rest.records.iter().map(|(section, rr)| {
            let ttl_s = rr.ttl_s.saturating_sub(age_s);
            (*section, Rr { ttl_s, ..rr.clone() })
        });
        self.records.extend(aged);
        self.rcode = rest.rcode;
        self
    }

    /// Computes how long the response may be cached, in seconds.
    fn lifetime(&self) -> u32 {
        if self.is_failure() {
            return FAILURE_TTL_S;
        }
        let answer_ttl_s = self.records_in(Section::Answer).map(|rr| rr.ttl_s).min();
        let is_positive = self.rcode == rcode::NOERROR && answer_ttl_s.is_some();
        let soa = self
            .records_in(Section::Authority)
            .find(|rr| rr.rtype == Rtype::SOA);
        // RFC 2308, 5: a negative response without an SOA is not cached. A CNAME chain can also end in a
        // negative response.
        let negative_ttl_s = soa.map(|soa| negative_ttl(soa.ttl_s, &soa.rdata).min(MAX_NEGATIVE_CACHE_TTL_S));
        match (answer_ttl_s, negative_ttl_s) {
            (Some(answer_ttl_s), Some(negative_ttl_s)) => answer_ttl_s.min(negative_ttl_s),
            (Some(answer_ttl_s), None) if is_positive => answer_ttl_s,
            (_, negative_ttl_s) => negative_ttl_s.unwrap_or(0),
        }
    }

    fn estimated_size(&self) -> usize {
        let records = self.records.iter();
        let records =
            records.map(|(_, rr)| size_of::<(Section, Rr)>() + rr.owner.wire().len() + rr.rdata.len());
        size_of::<Self>() + records.sum::<usize>()
    }

    /// Writes the response to a client's `query`, with the TTLs reduced by `age_s`.
    pub fn write(
        &self,
        query: &[u8],
        age_s: u32,
        transport: Transport,
        cookies: Option<Cookies<'_>>,
        out: &mut Vec<u8>,
    ) -> Outcome {
        let (Some((id, flags)), Ok((question, edns))) = (message::header(query), message::body(query)) else {
            out.clear();
            return Outcome::NoReply;
        };
        let cookie = edns.and_then(|edns| edns.cookie).zip(cookies);
        let mut writer = Writer::new(
            out,
            response_size_limit(transport, edns),
            id,
            flags,
            Some(question),
            edns,
        )
        .with_cookie(cookie.map(|(option, cookies)| cookies.response_cookie(option)));
        writer.set_flag(RECURSION_AVAILABLE);
        // RFC 6840, 5.8: set AD only if the query had the AD or DO bit.
        if self.is_authentic && (flags.has(AUTHENTIC_DATA) || edns.is_some_and(|edns| edns.dnssec_ok)) {
            writer.set_flag(AUTHENTIC_DATA);
        }
        for (section, rr) in &self.records {
            let ttl_s = rr.ttl_s.saturating_sub(age_s);
            let result = writer.put(*section, rr.owner.wire(), rr.rtype, ttl_s, &rr.rdata);
            if result.is_err() {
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
    bytes: usize,
    limit: usize,
}

impl Cache {
    /// Creates a cache of about `limit` bytes at most.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            newer: Generation::new(),
            older: Generation::new(),
            bytes: 0,
            limit,
        }
    }

    /// Returns an unexpired response and its age in seconds.
    pub fn find(&mut self, forward_query: &ForwardQuery, now_s: u64) -> Option<(Arc<UpstreamResponse>, u32)> {
        let is_in_newer = self.newer.contains_key(forward_query);
        let (answer, since_s) = if is_in_newer {
            self.newer.get(forward_query).cloned()?
        } else {
            self.older.remove(forward_query)?
        };
        // If the clock was set back, the age is 0.
        let age_s = u32::try_from(now_s.saturating_sub(since_s)).unwrap_or(u32::MAX);
        if age_s >= answer.lifetime_s {
            return None;
        }
        if !is_in_newer {
            self.insert(forward_query.clone(), answer.clone(), since_s);
        }
        Some((answer, age_s))
    }

    /// Stores a response, unless its lifetime is 0.
    pub fn store(&mut self, forward_query: ForwardQuery, answer: Arc<UpstreamResponse>, now_s: u64) {
        if answer.lifetime_s > 0 {
            self.insert(forward_query, answer, now_s);
        }
    }

    fn insert(&mut self, forward_query: ForwardQuery, answer: Arc<UpstreamResponse>, since_s: u64) {
        let entry_size =
            answer.estimated_size() + size_of::<ForwardQuery>() + forward_query.name.wire().len();
        if self.bytes + entry_size > self.limit / 2 {
            self.older = std::mem::take(&mut self.newer);
            self.bytes = 0;
        }
        // A replaced entry is counted twice until the next rotation. That can only make the cache smaller
        // than its limit.
        self.bytes += entry_size;
        self.newer.insert(forward_query, (answer, since_s));
    }
}

#[cfg(test)]
mod guard_tests;
