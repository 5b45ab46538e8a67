//! Questions that other servers answer: what to ask them, what they say, and how long that may be kept.
//!
//! ```text
//!   query ── Asked::read ── query ──> upstream ── Answer::read ──> Cache ── write ──> reply, and the next ones
//! ```
//! A reply is taken apart and written anew for each client: nothing that an upstream put into its message but the records
//! gets through. Nothing here decides whose questions are passed on, nor to whom.

use std::{collections::HashMap, sync::Arc};

use crate::{
    alias::Addresses,
    answer::{Outcome, Transport, limit},
    cookie::Cookies,
    dnssec::denial::negative_ttl,
    journal::Rr,
    limits::{MAX_KEPT_NEGATIVE_S, MAX_KEPT_S, MAX_UDP_REPLY},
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
/// Seconds for which a failure is kept, so that nobody is asked again at once (RFC 9520, 3.2).
const FAILURE_S: u32 = 5;

/// What is asked for: the same for all clients that may have the same answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Asked {
    name: DnsName,
    rtype: Rtype,
    dnssec_ok: bool,
    checking_disabled: bool,
    /// Whose guests ask.
    tenant: Option<DnsName>,
}

impl Asked {
    /// The question of a query that wants recursion; `None`: it wants none, or nothing that can be passed on.
    #[must_use]
    pub fn read(query: &[u8]) -> Option<Self> {
        let (_, flags) = message::header(query)?;
        let is_question = !flags.is_response() && flags.opcode() == 0 && flags.has(RECURSION_DESIRED);
        let (question, edns) = message::body(query).ok().filter(|_| is_question)?;
        let is_plain =
            question.class == CLASS_IN && (!question.rtype.is_meta() || question.rtype == Rtype::ANY);
        if !is_plain || edns.is_some_and(|edns| edns.version != 0) {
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

    /// A question for a name's records of one type.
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

    /// The same question asked by a tenant's guests. Its answer is kept for them alone: by its age others could tell who asks
    /// for what.
    #[must_use]
    pub fn by(self, tenant: Option<&DnsName>) -> Self {
        Self {
            tenant: tenant.cloned(),
            ..self
        }
    }

    /// The type.
    #[must_use]
    pub fn rtype(&self) -> Rtype {
        self.rtype
    }

    /// The name.
    #[must_use]
    pub fn name(&self) -> &DnsName {
        &self.name
    }

    /// The same question about another name.
    #[must_use]
    pub fn about(&self, name: DnsName) -> Self {
        Self { name, ..self.clone() }
    }

    /// The query for an upstream.
    #[must_use]
    pub fn query(&self, id: [u8; 2]) -> Vec<u8> {
        let checking = if self.checking_disabled {
            CHECKING_DISABLED
        } else {
            0
        };
        let mut query = id.to_vec();
        query.extend((RECURSION_DESIRED | checking).to_be_bytes());
        query.extend([0, 1, 0, 0, 0, 0, 0, 1]);
        query.extend_from_slice(self.name.wire());
        query.extend(self.rtype.0.to_be_bytes());
        query.extend(CLASS_IN.to_be_bytes());
        // RFC 6891: the root, OPT, the size that is taken, version 0, DO, no options.
        let [.., high, low] = MAX_UDP_REPLY.to_be_bytes();
        let wants = if self.dnssec_ok { 0x80 } else { 0 };
        query.extend([0, 0, 41, high, low, 0, 0, wants, 0, 0, 0]);
        query
    }
}

/// Why an upstream's message is not the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoAnswer {
    /// Somebody else's, or to another question: to be passed over.
    #[error("the reply does not match the query")]
    Foreign,
    /// It was cut short: to be asked for over TCP.
    #[error("the reply is truncated")]
    Truncated,
    /// It cannot be read.
    #[error("the reply is malformed")]
    Malformed,
}

/// Whether a reply may end in an alias that leads out of its zone: a cheap look.
#[must_use]
pub fn may_lead_on(reply: &[u8]) -> bool {
    let reader = Reader::new(reply);
    // Where there is nothing, the authority section says for how long.
    if reader.count(1) == 0 || reader.count(2) != 0 {
        return false;
    }
    let first = message::question(reply).and_then(|(question, at)| {
        let fixed = message::skip_name(reply, at)?;
        Some((question.rtype, Rtype(wire::u16_at(reply, fixed)?)))
    });
    // A chain of aliases begins with one.
    first.is_some_and(|(asked, first)| matches!(first, Rtype::CNAME | Rtype::DNAME) && asked != first)
}

/// An upstream's answer, or as much of one as is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    rcode: u16,
    is_authentic: bool,
    records: Vec<(Section, Rr)>,
    /// Seconds for which it may be kept.
    lifetime_s: u32,
}

impl Answer {
    /// The answer of whom nobody answers.
    #[must_use]
    pub fn failure() -> Self {
        Self {
            rcode: rcode::SERVFAIL,
            is_authentic: false,
            records: Vec::new(),
            lifetime_s: FAILURE_S,
        }
    }

    /// Reads the reply to a query of this id.
    ///
    /// # Errors
    /// [`NoAnswer`].
    pub fn read(asked: &Asked, id: [u8; 2], reply: &[u8]) -> Result<Self, NoAnswer> {
        let (given, flags) = message::header(reply).ok_or(NoAnswer::Foreign)?;
        let mut reader = Reader::new(reply);
        if given != id || !flags.is_response() || reader.count(0) != 1 {
            return Err(NoAnswer::Foreign);
        }
        let question = reader.question().ok_or(NoAnswer::Foreign)?;
        if question != (asked.name.clone(), asked.rtype, CLASS_IN) {
            return Err(NoAnswer::Foreign);
        }
        if flags.has(Flags::TC) {
            return Err(NoAnswer::Truncated);
        }
        let mut records = Vec::new();
        for (at, section) in [Section::Answer, Section::Authority, Section::Additional]
            .into_iter()
            .enumerate()
        {
            for _ in 0..reader.count(at + 1) {
                let record = reader.record().ok_or(NoAnswer::Malformed)?;
                // OPT, and signatures of this one message, are between it and us.
                if record.rtype.is_meta() || record.class != CLASS_IN {
                    continue;
                }
                let rdata = wire::data(reply, &record).ok_or(NoAnswer::Malformed)?;
                let rr = Rr {
                    owner: record.owner,
                    rtype: record.rtype,
                    ttl_s: i32::try_from(record.ttl_s).map_or(0, |_| record.ttl_s.min(MAX_KEPT_S)),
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

    /// Whether another upstream may know more.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        !matches!(self.rcode, rcode::NOERROR | rcode::NXDOMAIN)
    }

    /// The addresses of type `rtype` that it comes to, `age_s` seconds after it was read.
    #[must_use]
    pub fn addresses(&self, rtype: Rtype, age_s: u32) -> Addresses {
        let of = |wanted: Section| self.records.iter().filter(move |(section, _)| *section == wanted);
        let answers = of(Section::Answer);
        // The way there may change before they do.
        let ttl_s = answers.clone().map(|(_, rr)| rr.ttl_s).min().unwrap_or(0);
        let found = answers.filter(|(_, rr)| rr.rtype == rtype);
        let found: Vec<_> = found.map(|(_, rr)| rr.rdata.clone()).collect();
        let has = |wanted: Rtype| of(Section::Authority).any(|(_, rr)| rr.rtype == wanted);
        // A referral does not say that there are none (RFC 2308, 2.2).
        let is_referral = self.rcode == rcode::NOERROR && has(Rtype::NS) && !has(Rtype::SOA);
        if self.is_failure() || (found.is_empty() && is_referral) {
            return Addresses::unknown();
        }
        Addresses::known(RrSet::new(rtype, ttl_s.saturating_sub(age_s), found).ok())
    }

    /// The addresses in the answer section.
    pub fn ip_addresses(&self) -> impl Iterator<Item = std::net::IpAddr> {
        let answers = self
            .records
            .iter()
            .filter(|(section, _)| *section == Section::Answer);
        answers.filter_map(|(_, rr)| crate::rr::ip_address(rr.rtype, &rr.rdata))
    }

    /// The name at the end of an alias that says nothing about it; `None`: the answer is whole.
    #[must_use]
    pub fn leads_to(&self, asked: &Asked) -> Option<DnsName> {
        let is_whole =
            |(section, rr): &(Section, Rr)| *section == Section::Authority && rr.rtype == Rtype::SOA;
        if self.is_failure()
            || self.rcode != rcode::NOERROR
            || matches!(asked.rtype, Rtype::CNAME | Rtype::ANY)
            || self.records.iter().any(is_whole)
        {
            return None;
        }
        let answers = self.records.iter().rev();
        let mut answers =
            answers.filter(|(section, rr)| *section == Section::Answer && rr.rtype != Rtype::RRSIG);
        let (_, last) = answers.next().filter(|(_, last)| last.rtype == Rtype::CNAME)?;
        DnsName::from_wire(&last.rdata).ok()
    }

    /// This answer, which ends in an alias or is empty, and what is known of the name where that leads.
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

    fn lifetime(&self) -> u32 {
        if self.is_failure() {
            return FAILURE_S;
        }
        let of = |wanted: Section| self.records.iter().filter(move |(section, _)| *section == wanted);
        let least = of(Section::Answer).map(|(_, rr)| rr.ttl_s).min();
        let is_whole = self.rcode == rcode::NOERROR && least.is_some();
        let mut soas = of(Section::Authority).filter(|(_, rr)| rr.rtype == Rtype::SOA);
        // RFC 2308, 5: without an SOA nobody says how long there is nothing. An alias may lead there too.
        let nothing = soas
            .next()
            .map(|(_, soa)| negative_ttl(soa.ttl_s, &soa.rdata).min(MAX_KEPT_NEGATIVE_S));
        match (least, nothing) {
            (Some(least), Some(nothing)) => least.min(nothing),
            (Some(least), None) if is_whole => least,
            (_, nothing) => nothing.unwrap_or(0),
        }
    }

    fn weight(&self) -> usize {
        let records = self.records.iter();
        let records =
            records.map(|(_, rr)| size_of::<(Section, Rr)>() + rr.owner.wire().len() + rr.rdata.len());
        size_of::<Self>() + records.sum::<usize>()
    }

    /// Writes the reply to a query that asks for this, `age_s` seconds after it was read.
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
            return Outcome::Silence;
        };
        let cookie = edns.and_then(|edns| edns.cookie).zip(cookies);
        let mut writer = Writer::new(out, limit(transport, edns), id, flags, Some(question), edns)
            .with_cookie(cookie.map(|(sent, cookies)| cookies.make(sent)));
        writer.set(RECURSION_AVAILABLE);
        // RFC 6840, 5.8: only who asks for it is told.
        if self.is_authentic && (flags.has(AUTHENTIC_DATA) || edns.is_some_and(|edns| edns.dnssec_ok)) {
            writer.set(AUTHENTIC_DATA);
        }
        for (section, rr) in &self.records {
            let ttl_s = rr.ttl_s.saturating_sub(age_s);
            let done = writer.put(*section, rr.owner.wire(), rr.rtype, ttl_s, &rr.rdata);
            if done.is_err() {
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

/// Answers that are kept, and since when.
type Generation = HashMap<Asked, (Arc<Answer>, u64)>;

/// Answers for as long as they may be kept, within a size: what was not asked for lately goes first.
#[derive(Debug)]
pub struct Cache {
    newer: Generation,
    older: Generation,
    /// Bytes of the newer ones, roughly.
    bytes: usize,
    limit: usize,
}

impl Cache {
    /// A cache of at most `limit` bytes, roughly.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            newer: Generation::new(),
            older: Generation::new(),
            bytes: 0,
            limit,
        }
    }

    /// An answer that is still good, and its age in seconds.
    pub fn find(&mut self, asked: &Asked, now_s: u64) -> Option<(Arc<Answer>, u32)> {
        let is_new = self.newer.contains_key(asked);
        let (answer, since_s) = if is_new {
            self.newer.get(asked).cloned()?
        } else {
            self.older.remove(asked)?
        };
        // A clock that was set back makes nothing younger than new.
        let age_s = u32::try_from(now_s.saturating_sub(since_s)).unwrap_or(u32::MAX);
        if age_s >= answer.lifetime_s {
            return None;
        }
        if !is_new {
            self.insert(asked.clone(), answer.clone(), since_s);
        }
        Some((answer, age_s))
    }

    /// Keeps an answer, if it may be kept.
    pub fn keep(&mut self, asked: Asked, answer: Arc<Answer>, now_s: u64) {
        if answer.lifetime_s > 0 {
            self.insert(asked, answer, now_s);
        }
    }

    fn insert(&mut self, asked: Asked, answer: Arc<Answer>, since_s: u64) {
        let weight = answer.weight() + size_of::<Asked>() + asked.name.wire().len();
        if self.bytes + weight > self.limit / 2 {
            self.older = std::mem::take(&mut self.newer);
            self.bytes = 0;
        }
        // One that takes the place of another counts twice until the next turn: less is kept, never more.
        self.bytes += weight;
        self.newer.insert(asked, (answer, since_s));
    }
}

#[cfg(test)]
mod guard_tests;
