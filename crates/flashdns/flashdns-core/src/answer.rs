//! Builds the authoritative response to one query.
//!
//! Implements RFC 1034, section 4.3.2, with RFC 2308, 4592, 6604, 6672, 6891, 8482 and 9471. For signed
//! zones, RFC 4035, section 3.1, and RFC 9824 apply as well (see `proof`).
//!
//! A guest is a tenant's VM, which sees only some of the names (see `guest`). The main tree holds the
//! cluster's built-in zones, and every other zone has a tree of its own (see `primary`). Each tree is a
//! `Snapshot`. Names are in wire form, so a suffix of a name is given by the byte offset at which it starts.

use std::{cell::OnceCell, net::IpAddr};

use crate::{
    address_set::UNKNOWN_CLIENT,
    alias::ExternalTarget,
    cookie::Cookies,
    dnssec::{Denial, chain::KnownPositions, denial, denial::negative_ttl, presigned, stable_hash},
    extended_error::ExtendedError,
    guest::Guest,
    limits::{
        MAX_ADDITIONAL_LOOKUPS, MAX_CNAME_CHAIN, MAX_NAME, MAX_SIGNED_ADDITIONAL, MAX_TCP_REPLY,
        MAX_UDP_REPLY, PLAIN_UDP_REPLY,
    },
    message::{self, CLASS_CH, CLASS_IN, Edns, Flags, Question, Section, Writer, rcode},
    name::DnsName,
    node::{Node, Set},
    prefetch::Prefetched,
    primary::Viewer,
    render::RenderedZone,
    reverse,
    rr::{Rtype, additional_target},
    tree::{Snapshot, Walk},
};

/// The transport of a query, which limits the size of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transport {
    /// The limit is the client's EDNS size, clamped to between 512 and [`MAX_UDP_REPLY`] bytes.
    Udp,
    /// The limit is [`MAX_TCP_REPLY`] bytes.
    Tcp,
}

/// The result of handling a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No response is sent, because the message is shorter than a header or is itself a response. Answering
    /// responses could make two servers loop forever.
    NoReply,
    /// The response is in the output buffer.
    Reply {
        /// The response code, including the extended bits.
        rcode: u16,
        /// The query type, if the question could be parsed.
        rtype: Option<Rtype>,
    },
}

/// The outcome of a query, and what the caller needs to limit its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    pub outcome: Outcome,
    /// The client sent a valid server cookie, which proves that its source address is not spoofed.
    pub has_valid_cookie: bool,
    /// The name does not exist. A compact denial says so with the code NOERROR.
    pub denies_name: bool,
    /// The response must not be sent. The query has to be answered again with [`QueryContext::may_sign`].
    pub lacks_signatures: bool,
    /// Why the query was refused or has failed.
    pub error: Option<ExtendedError>,
    /// The bytes of the query that hold the name of the answering zone.
    zone_name: (u16, u16),
}

/// Identifies a zone by a hash of its name, for budgets. All queries outside the zones share one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ZoneKey(pub u64);

impl Answer {
    /// An answer that no zone has contributed to.
    #[must_use]
    pub const fn without_zone(outcome: Outcome) -> Self {
        Self {
            outcome,
            has_valid_cookie: false,
            denies_name: false,
            lacks_signatures: false,
            error: None,
            zone_name: (0, 0),
        }
    }

    /// Returns the key of the zone that has answered `query`.
    #[must_use]
    pub fn zone(&self, query: &[u8]) -> ZoneKey {
        let (start, end) = self.zone_name;
        let name = query.get(start.into()..end.into()).unwrap_or_default();
        ZoneKey(stable_hash(name.iter().map(u8::to_ascii_lowercase)))
    }
}

/// Everything besides the message and the snapshot that a response depends on.
#[derive(Clone, Copy, Debug)]
pub struct QueryContext<'c> {
    pub transport: Transport,
    /// Bytes of the client's size limit to keep free for a TSIG record.
    pub reserved_bytes: usize,
    /// The inputs for DNS cookies. With `None`, cookies are ignored.
    pub cookies: Option<Cookies<'c>>,
    /// Current Unix time, used for DNSSEC signatures.
    pub now_s: u64,
    /// Whether signatures that are neither precomputed nor cached are computed, which may take milliseconds.
    pub may_sign: bool,
    /// The guest that sent the query. Other clients (`None`) see everything except names in private networks.
    pub guest: Option<&'c Guest>,
    /// The address that a zone's view and `allow_query` are matched against. For a guest, it is the VM's own.
    pub client_address: IpAddr,
    /// The answer to NSID and `id.server`, of at most 255 bytes. With `None`, the server does not identify itself.
    pub server_id: Option<&'c [u8]>,
    /// The client may use this server as its resolver. Its queries with RD set then see only those primary
    /// zones that an operator has approved, so that a tenant's zone cannot shadow a name on the Internet.
    pub may_recurse: bool,
    /// The resolution state of an external ALIAS target.
    pub external_target: ExternalTarget<'c>,
    /// What [`Snapshot::prefetch`] has computed for the query's batch. It saves work, and changes no response.
    pub prefetched: Option<&'c Prefetched>,
}

/// Answers one query from unsigned zones, replacing the contents of `out`. Never panics or fails.
///
/// This function has no clock to sign with, so it cannot answer a DNSSEC query for a signed zone. Use
/// [`answer_with_context`] for that.
pub fn answer(snapshot: &Snapshot, query: &[u8], transport: Transport, out: &mut Vec<u8>) -> Outcome {
    let context = QueryContext {
        transport,
        reserved_bytes: 0,
        cookies: None,
        now_s: 0,
        guest: None,
        client_address: UNKNOWN_CLIENT,
        server_id: None,
        may_sign: true,
        may_recurse: false,
        external_target: ExternalTarget::Unavailable,
        prefetched: None,
    };
    answer_with_context(snapshot, query, &context, out).outcome
}

/// Like [`answer()`], with a full context.
pub fn answer_with_context(
    snapshot: &Snapshot,
    query: &[u8],
    context: &QueryContext<'_>,
    out: &mut Vec<u8>,
) -> Answer {
    out.clear();
    let Some((id, flags)) = message::header(query) else {
        return Answer::without_zone(Outcome::NoReply);
    };
    if flags.is_response() {
        return Answer::without_zone(Outcome::NoReply);
    }

    // Reject other opcodes and malformed queries. These responses have no records, so they fit the smallest
    // size limit.
    let reply = |rcode, rtype| Outcome::Reply { rcode, rtype };
    let no_edns = None;
    let is_standard_query = flags.opcode() == 0;
    if !is_standard_query {
        let no_question = None;
        Writer::new(out, PLAIN_UDP_REPLY, id, flags, no_question, no_edns).finish(rcode::NOTIMP);
        return Answer::without_zone(reply(rcode::NOTIMP, None));
    }
    let (question, edns) = match message::body(query) {
        Ok(parts) => parts,
        // The response repeats the question if that much could be parsed.
        Err(question) => {
            Writer::new(out, PLAIN_UDP_REPLY, id, flags, question, no_edns).finish(rcode::FORMERR);
            let rtype = question.map(|question| question.rtype);
            return Answer::without_zone(reply(rcode::FORMERR, rtype));
        }
    };

    // Cookies apply only if the client sent one and this server has them enabled.
    let cookie_option = edns.and_then(|edns| edns.cookie);
    let mut has_valid_cookie = false;
    let mut response_cookie = None;
    if let Some(option) = cookie_option
        && let Some(cookies) = context.cookies
    {
        has_valid_cookie = cookies.is_valid(option);
        response_cookie = Some(cookies.response_cookie(option));
    }

    // Start the response within the size limit of the client.
    let limit = response_size_limit(context.transport, edns)
        .saturating_sub(context.reserved_bytes)
        .max(MIN_RESPONSE_LIMIT);
    let writer = Writer::new(out, limit, id, flags, Some(question), edns).with_cookie(response_cookie);

    // Choose the tree that answers this client.
    let synthesized_names = SynthesizedNames::default();
    let is_recursive = context.may_recurse && flags.has(Flags::RD);
    let viewer = Viewer::new(context.guest, context.client_address, is_recursive);
    let is_ds_query = question.rtype == Rtype::DS;
    let primary = snapshot.own_tree_zone_for(question.name, is_ds_query, viewer);
    let tree = primary.map_or(snapshot, |zone| &zone.tree);

    // Only a DNSSEC query needs the tree's precomputed signatures, which may be those of an earlier version.
    let dnssec_ok = edns.is_some_and(|edns| edns.dnssec_ok);
    let needs_signatures = dnssec_ok || matches!(question.rtype, Rtype::RRSIG | Rtype::NSEC);
    let render_cache = match &tree.rendered {
        Some(cache) if needs_signatures => Some(cache.load()),
        _ => None,
    };
    let (version, rendered) = match &render_cache {
        Some(cached) => tree.signed_version(cached, context.now_s),
        None => (tree, &[][..]),
    };

    let mut responder = Responder {
        main: snapshot,
        viewer,
        chosen_tree: tree,
        snapshot: version,
        rendered,
        expanded: Vec::new(),
        proved: Vec::new(),
        known_positions: context.prefetched.map_or(&[], |batch| &batch.positions),
        question,
        writer,
        synthesized_names: &synthesized_names,
        dnssec_ok,
        now_s: context.now_s,
        may_sign: context.may_sign,
        lacks_signatures: false,
        denies_name: false,
        apex_offset: question.name.len(),
        // A primary zone is either fully visible or not at all, so its names are not filtered per guest.
        guest: if primary.is_some() { None } else { context.guest },
        external_target: context.external_target,
    };
    responder.writer.offer_nsid(context.server_id);
    let may_query = primary.is_none_or(|zone| viewer.may_query(zone));
    let rcode = responder.respond(edns, may_query, context.server_id);
    // The question's name follows the header, and is not compressed.
    let query_offset = |name_offset| u16::try_from(HEADER_BYTES + name_offset).unwrap_or(0);
    let answer = Answer {
        outcome: reply(rcode, Some(question.rtype)),
        has_valid_cookie,
        denies_name: responder.denies_name,
        lacks_signatures: responder.lacks_signatures,
        error: responder.writer.error(),
        zone_name: (
            query_offset(responder.apex_offset),
            query_offset(question.name.len()),
        ),
    };
    responder.writer.finish(rcode);
    answer
}

/// Returns the name in a query for an SOA record, and `None` for any other message.
#[must_use]
pub fn soa_query_name(query: &[u8]) -> Option<DnsName> {
    let (question, _) = message::question(query)?;
    if question.rtype != Rtype::SOA {
        return None;
    }
    DnsName::from_wire(question.name).ok()
}

/// Writes an empty response with the TC flag, which makes the client retry over TCP.
pub fn write_truncated(query: &[u8], out: &mut Vec<u8>) {
    message::write_truncated(query, out);
}

const HEADER_BYTES: usize = 12;
/// Lower bound of the response size limit: the header, the longest question, an OPT record and a cookie.
const MIN_RESPONSE_LIMIT: usize = HEADER_BYTES + MAX_NAME + 4 + 11 + 28;

/// Returns the maximum size of a response to this client, in bytes.
pub(crate) fn response_size_limit(transport: Transport, edns: Option<Edns<'_>>) -> usize {
    match (transport, edns) {
        (Transport::Tcp, _) => MAX_TCP_REPLY,
        (Transport::Udp, None) => PLAIN_UDP_REPLY,
        (Transport::Udp, Some(edns)) => usize::from(edns.udp_size).clamp(PLAIN_UDP_REPLY, MAX_UDP_REPLY),
    }
}

/// Storage for the CNAME targets synthesized from DNAMEs, at most one per step of a chain.
type SynthesizedNames = [OnceCell<Box<[u8]>>; MAX_CNAME_CHAIN];

/// The reason why a response could not be completed.
pub(crate) enum AnswerError {
    /// The records do not fit. The TC flag is set and nothing more is written.
    Truncated,
    /// The zone is signed, but no signature can be created now. The response is an empty SERVFAIL.
    Unsignable,
    /// An external ALIAS target is not resolved. The response is an empty SERVFAIL.
    UnresolvedAlias,
    /// The client may not query the zone of an ALIAS target. The response is an empty REFUSED.
    Prohibited,
}

/// The state of one response while it is being built.
pub(crate) struct Responder<'o, 'a> {
    /// The main tree, which also holds the index of primary zones.
    pub(crate) main: &'a Snapshot,
    /// The client, as far as it decides which primary zones are visible.
    pub(crate) viewer: Viewer<'a>,
    /// The tree that answers the query: the main tree or a primary zone's.
    pub(crate) chosen_tree: &'a Snapshot,
    /// The version of that tree from which names are read.
    pub(crate) snapshot: &'a Snapshot,
    /// The precomputed signatures of that tree's zones.
    pub(crate) rendered: &'a [RenderedZone],
    /// Names that were answered from a wildcard and still need a proof that they do not exist.
    pub(crate) expanded: Vec<&'a [u8]>,
    /// Owners of the stored NSEC and NSEC3 records that are already in the response.
    pub(crate) proved: Vec<Node<'a>>,
    pub(crate) known_positions: &'a [KnownPositions],
    pub(crate) question: Question<'a>,
    pub(crate) writer: Writer<'o, 'a>,
    synthesized_names: &'a SynthesizedNames,
    /// Whether the query has the DO bit.
    pub(crate) dnssec_ok: bool,
    pub(crate) now_s: u64,
    pub(crate) may_sign: bool,
    pub(crate) lacks_signatures: bool,
    denies_name: bool,
    /// Where the answering zone's name starts in the question's name.
    apex_offset: usize,
    /// The guest for which single names of `snapshot` are hidden. `None` in a primary zone's tree, even if
    /// the client is a guest.
    pub(crate) guest: Option<&'a Guest>,
    pub(crate) external_target: ExternalTarget<'a>,
}

/// The lookup of one name: the query name, or a later name in its CNAME chain.
pub(crate) struct ChainStep<'a> {
    /// The name in its original case, as in the question or the CNAME.
    pub(crate) name: &'a [u8],
    /// The name in lower case, padded with zeros.
    lower: [u8; MAX_NAME],
    pub(crate) walk: Walk<'a>,
    /// The apex node of the zone.
    pub(crate) zone: Node<'a>,
    /// Byte offset in `name` at which the zone's apex starts.
    pub(crate) apex: usize,
    /// True for a DS query at a zone apex whose parent zone is also served here. The parent zone then
    /// answers.
    pub(crate) is_answered_by_parent_zone: bool,
}

impl<'a> ChainStep<'a> {
    pub(crate) fn lower(&self) -> &[u8] {
        self.lower.get(..self.name.len()).unwrap_or(&[])
    }

    /// Returns the suffix of the name that starts at byte offset `at`.
    pub(crate) fn suffix(&self, at: usize) -> &'a [u8] {
        self.name.get(at..).unwrap_or(&[0])
    }
}

impl<'a> Responder<'_, 'a> {
    /// Writes the records of the response and returns the response code.
    fn respond(&mut self, edns: Option<Edns<'_>>, may_query: bool, server_id: Option<&[u8]>) -> u16 {
        if edns.is_some_and(|edns| edns.version != 0) {
            return rcode::BADVERS;
        }
        match self.question.rtype {
            // Transfers are refused here, because the client has not been authorized as a secondary.
            Rtype::AXFR | Rtype::IXFR => return self.fail(rcode::REFUSED, ExtendedError::Prohibited),
            Rtype::ANY => {}
            // RFC 9824, 3.5: NXNAME is valid only in type bitmaps.
            Rtype::NXNAME => return rcode::FORMERR,
            rtype if rtype.is_meta() => return self.fail(rcode::NOTIMP, ExtendedError::NotSupported),
            _ => {}
        }
        if self.question.class != CLASS_IN {
            return self.respond_in_other_class(server_id);
        }
        if !may_query {
            return self.fail(rcode::REFUSED, ExtendedError::Prohibited);
        }

        // Write the records. After a failure, keep what fits or take everything back.
        let start = self.writer.mark();
        let compact_ok = edns.is_some_and(|edns| edns.compact_ok);
        let (rcode, result) = self.follow_chain(compact_ok);
        let (rcode, error) = match result.and_then(|()| self.prove_expansions()) {
            Ok(()) => return rcode,
            Err(AnswerError::Truncated) => {
                self.writer.truncate();
                return rcode;
            }
            Err(AnswerError::Unsignable) => (rcode::SERVFAIL, ExtendedError::UnusableKeys),
            Err(AnswerError::UnresolvedAlias) => (rcode::SERVFAIL, ExtendedError::UnresolvedAlias),
            Err(AnswerError::Prohibited) => (rcode::REFUSED, ExtendedError::Prohibited),
        };
        self.writer.rollback(start);
        self.writer.clear_flag(Flags::AA);
        self.fail(rcode, error)
    }

    /// Adds the reason to the response, and returns `rcode`.
    fn fail(&mut self, rcode: u16, error: ExtendedError) -> u16 {
        self.writer.set_error(error);
        rcode
    }

    /// Outside class IN, only the server's identifier is served (RFC 4892, 2).
    #[cold]
    fn respond_in_other_class(&mut self, server_id: Option<&[u8]>) -> u16 {
        const ID_NAMES: [&[u8]; 2] = [b"\x02id\x06server\0", b"\x08hostname\x04bind\0"];
        let question = self.question;
        let asks_for_id = question.class == CLASS_CH
            && matches!(question.rtype, Rtype::TXT | Rtype::ANY)
            && ID_NAMES
                .iter()
                .any(|name| name.eq_ignore_ascii_case(question.name));
        let Some(id) = server_id.filter(|_| asks_for_id) else {
            return self.fail(rcode::REFUSED, ExtendedError::NotSupported);
        };
        self.writer.set_flag(Flags::AA);
        if self.writer.put_chaos_text(question.name, id).is_err() {
            self.writer.truncate();
        }
        rcode::NOERROR
    }

    /// Explains why the current tree has no zone for the query name.
    fn missing_zone_error(&self) -> ExtendedError {
        if !std::ptr::eq(self.chosen_tree, self.main) {
            // The tree was chosen by its apex, and only a secondary zone's tree can lack that.
            ExtendedError::ZoneExpired
        } else if self.main.names() == 0 {
            ExtendedError::NotReady
        } else {
            ExtendedError::NotAuthoritative
        }
    }

    /// Follows CNAMEs and DNAMEs from the query name to the end of the chain. It stays within one zone; the
    /// client must query a target in another zone itself.
    ///
    /// `compact_ok` is the query's CO bit: the client accepts NXDOMAIN with a compact denial. Returns the
    /// response code, and whether the records could be written.
    fn follow_chain(&mut self, compact_ok: bool) -> (u16, Result<(), AnswerError>) {
        let mut name = self.question.name;
        let mut chain_zone: Option<Node<'a>> = None;
        let mut seen: [&[u8]; MAX_CNAME_CHAIN] = [&[]; MAX_CNAME_CHAIN];
        for depth in 0..MAX_CNAME_CHAIN {
            let is_query_name = depth == 0;
            let Some(step) = self.lookup(name) else {
                if is_query_name {
                    return (self.fail(rcode::REFUSED, self.missing_zone_error()), Ok(()));
                }
                // A CNAME has led out of this server's zones.
                break;
            };
            let has_left_zone = chain_zone.is_some_and(|zone| !zone.ptr_eq(step.zone));
            if has_left_zone {
                break;
            }
            if is_query_name && self.is_signing_unavailable(&step) {
                return (rcode::SERVFAIL, Err(AnswerError::Unsignable));
            }
            chain_zone = Some(step.zone);
            if is_query_name {
                self.apex_offset = step.apex;
            }

            let step_outcome = self.answer_step(&step);
            self.denies_name = matches!(step_outcome, StepOutcome::End(rcode::NXDOMAIN, _));
            // The response to an NSEC query has an answer; see `put_missing_name`.
            let allows_nxdomain = compact_ok && self.question.rtype != Rtype::NSEC;
            match step_outcome {
                // RFC 9824, 3.1: a compact denial has the form of a NODATA proof, so the response code must
                // be NOERROR.
                StepOutcome::End(rcode::NXDOMAIN, result)
                    if !allows_nxdomain && self.denies_compactly(&step) =>
                {
                    return (rcode::NOERROR, result);
                }
                StepOutcome::End(rcode, result) => return (rcode, result),
                StepOutcome::Follow(target) => {
                    if let Some(slot) = seen.get_mut(depth) {
                        *slot = name;
                    }
                    name = target;
                    if self.leaves_tree(name) {
                        break;
                    }
                }
            }
            let is_loop = seen.iter().any(|earlier| earlier.eq_ignore_ascii_case(name));
            if is_loop {
                break;
            }
        }
        (rcode::NOERROR, Ok(()))
    }

    /// Whether the target of a CNAME is answered from another tree, such as that of a primary zone below this zone.
    fn leaves_tree(&self, name: &[u8]) -> bool {
        let is_ds_query = false;
        let primary = self.main.own_tree_zone_for(name, is_ds_query, self.viewer);
        !std::ptr::eq(primary.map_or(self.main, |zone| &zone.tree), self.chosen_tree)
    }

    /// Looks up `name` in the current tree. Returns `None` if no zone contains it.
    pub(crate) fn lookup(&self, name: &'a [u8]) -> Option<ChainStep<'a>> {
        let mut lower = [0; MAX_NAME];
        let filled = lower.get_mut(..name.len())?;
        filled.copy_from_slice(name);
        filled.make_ascii_lowercase();

        let mut walk = self.snapshot.walk_as(self.guest, filled);
        let private_node = self
            .guest
            .and_then(|guest| self.snapshot.private_node(guest.network, filled));
        if let Some(node) = private_node {
            // Records of the guest's private network take precedence. They may be outside every zone, as the
            // network's reverse names are. The name then acts as its own apex, at offset 0.
            walk = Walk {
                zone: walk.zone.or(Some((node, 0))),
                exact: Some(node),
                ..Walk::default()
            };
        }

        let (zone, apex) = walk.zone?;
        // In a zone that was signed elsewhere (presigned), the NSEC3 records are stored under hashed names.
        // Such a name is answered as if it did not exist (RFC 5155, 7.2.8).
        let has_presigned_zones = !self.snapshot.presigned.is_empty();
        if has_presigned_zones && walk.exact.is_some_and(presigned::is_hashed_owner) {
            walk.exact = None;
            walk.encloser = apex;
        }

        // The DS of an apex belongs to the parent zone, which answers if it is served here too.
        let is_ds_query_at_apex = self.question.rtype == Rtype::DS && apex == 0;
        let parent_zone = if is_ds_query_at_apex { walk.parent } else { None };
        let is_answered_by_parent_zone = parent_zone.is_some();
        let (zone, apex) = parent_zone.unwrap_or((zone, apex));
        Some(ChainStep {
            name,
            lower,
            walk,
            zone,
            apex,
            is_answered_by_parent_zone,
        })
    }

    /// Writes the records for one name of the chain.
    fn answer_step(&mut self, step: &ChainStep<'a>) -> StepOutcome<'a> {
        // At or below a zone cut, the response is a referral. Only the DS of the cut itself is answered here.
        // `start` is the byte offset of the cut within the name, so 0 means that the name is the cut.
        let is_ds_query = self.question.rtype == Rtype::DS;
        if let Some((cut, start)) = step.walk.cut
            && !(is_ds_query && start == 0)
        {
            return StepOutcome::End(rcode::NOERROR, self.put_referral(step, cut, start));
        }
        self.writer.set_flag(Flags::AA);
        if let Some((owner, start)) = step.walk.dname
            && !step.is_answered_by_parent_zone
        {
            return self.answer_dname(step, owner, start);
        }

        let node = step.walk.exact.or_else(|| self.wildcard(step));
        // For a guest, the reverse name of a network always exists. Otherwise NXDOMAIN versus NODATA would
        // reveal whether other tenants have addresses in it.
        let is_network = self.guest.is_some() && reverse::is_network_name(step.lower());
        let node = match node {
            Some(node) => node,
            None if is_network => Node::empty(),
            None => return StepOutcome::End(rcode::NXDOMAIN, self.put_missing_name(step)),
        };

        // CNAMEs, generated DNSSEC records and ALIASes take precedence over a plain lookup.
        let qtype = self.question.rtype;
        if let Some(cname) = node.set(Rtype::CNAME)
            && self.should_follow_cname(step, node)
        {
            return self.answer_cname(step, cname);
        }
        if let Some(result) = self.answer_dnssec_query(step, node) {
            return StepOutcome::End(rcode::NOERROR, result);
        }
        if let Some(outcome) = self.answer_alias(step, node) {
            return outcome;
        }

        let set = match qtype {
            // RFC 8482, 4.1: return only the smallest record set, so that ANY cannot be used for
            // amplification attacks.
            Rtype::ANY => {
                // In a signed zone, the choice is among the sets that the signer did not generate.
                let is_signed = self.signed_zone(step).is_some() || node.set(Rtype::RRSIG).is_some();
                let is_signer_record = |rtype| is_signed && denial::is_signer_generated(rtype);
                let sets = node.sets().filter(|set| !is_signer_record(set.rtype));
                sets.min_by_key(|set| set.approx_wire_size())
            }
            qtype => node.set(qtype),
        };
        let result = match set {
            Some(set) => self.put_positive_answer(step, set),
            None => self.put_negative_answer(step, Some(node)),
        };
        StepOutcome::End(rcode::NOERROR, result)
    }

    /// Whether the query continues at the CNAME's target, instead of being answered from the CNAME's owner.
    fn should_follow_cname(&self, step: &ChainStep<'a>, node: Node<'a>) -> bool {
        match self.question.rtype {
            Rtype::CNAME | Rtype::ANY => false,
            Rtype::RRSIG | Rtype::NSEC => !self.has_dnssec_records_at_cname(step, node),
            _ => true,
        }
    }

    fn answer_cname(&mut self, step: &ChainStep<'a>, cname: Set<'a>) -> StepOutcome<'a> {
        let signing = self.signature_source(step);
        if let Err(error) = self.put_set(Section::Answer, step.name, cname, signing) {
            return StepOutcome::End(rcode::NOERROR, Err(error));
        }
        match cname.rdatas().next() {
            Some(target) => StepOutcome::Follow(target),
            // Cannot happen, because a set is never empty.
            None => StepOutcome::End(rcode::NOERROR, Err(AnswerError::Truncated)),
        }
    }

    /// Whether a name with a CNAME also has the queried RRSIG or NSEC records.
    fn has_dnssec_records_at_cname(&self, step: &ChainStep<'a>, node: Node<'a>) -> bool {
        let qtype = self.question.rtype;
        match self.signed_zone(step) {
            // The signer generates an RRSIG for every name, and an NSEC unless the zone uses NSEC3.
            Some(zone) => qtype == Rtype::RRSIG || !matches!(zone.denial(), Denial::Nsec3(_)),
            // The zone is not signed here, so only stored records count.
            None => node.set(qtype).is_some(),
        }
    }

    /// Answers for a name below a DNAME: writes the DNAME and the synthesized CNAME (RFC 6672, 3.2 and 3.3).
    /// `start` is the byte offset of the DNAME's owner within the name.
    fn answer_dname(&mut self, step: &ChainStep<'a>, owner: Node<'a>, start: usize) -> StepOutcome<'a> {
        let truncated = StepOutcome::End(rcode::NOERROR, Err(AnswerError::Truncated));
        // The walk has found a DNAME at `start`, so the next two checks cannot fail.
        let Some(set) = owner.set(Rtype::DNAME) else {
            return truncated;
        };
        let (Some(target), Some(prefix)) = (set.rdatas().next(), step.name.get(..start)) else {
            return truncated;
        };
        let signing = self.signature_source(step);
        if let Err(error) = self.put_set(Section::Answer, step.suffix(start), set, signing) {
            return StepOutcome::End(rcode::NOERROR, Err(error));
        }
        if prefix.len() + target.len() > MAX_NAME {
            return StepOutcome::End(rcode::YXDOMAIN, Ok(()));
        }

        // The writer borrows names for compression, so the new name needs storage that outlives this call.
        let Some(free_cell) = self.synthesized_names.iter().find(|cell| cell.get().is_none()) else {
            return StepOutcome::End(rcode::NOERROR, Ok(()));
        };
        let name = free_cell.get_or_init(|| [prefix, target].concat().into());
        let written = self
            .writer
            .put(Section::Answer, step.name, Rtype::CNAME, set.ttl_s, name);
        if written.is_err() {
            return truncated;
        }

        // Stop if the query was for the CNAME itself, or if the DNAME points into its own subtree, where
        // following it would only make the name longer.
        let is_cname_query = self.question.rtype == Rtype::CNAME;
        let is_loop = is_within(target, step.suffix(start));
        if is_cname_query || is_loop {
            return StepOutcome::End(rcode::NOERROR, Ok(()));
        }
        StepOutcome::Follow(name)
    }

    /// Returns the wildcard that matches the name. Only the one directly below the closest encloser applies
    /// (RFC 4592, 3.3.1).
    pub(crate) fn wildcard(&self, step: &ChainStep<'a>) -> Option<Node<'a>> {
        // Build the name `*.ENCLOSER` on the stack. The label `*` takes two bytes: its length and the star.
        let mut wire = [0; MAX_NAME + 2];
        let encloser = step.lower().get(step.walk.encloser..)?;
        let wire = wire.get_mut(..encloser.len() + 2)?;
        let (star, rest) = wire.split_at_mut(2);
        star.copy_from_slice(b"\x01*");
        rest.copy_from_slice(encloser);
        if self.guest.is_some() {
            // Only a walk applies the guest's visibility rules.
            return self.snapshot.walk_as(self.guest, wire).exact;
        }
        self.snapshot.node(wire)
    }

    fn put_positive_answer(&mut self, step: &ChainStep<'a>, set: Set<'a>) -> Result<(), AnswerError> {
        if set.rtype == Rtype::SOA {
            return self.put_soa(Section::Answer, step, set, set.ttl_s);
        }
        let signing = self.signature_source(step);
        self.put_set(Section::Answer, step.name, set, signing)?;
        let referral_cut = None;
        self.put_additional_addresses(step, set, referral_cut)
    }

    /// Writes a NODATA response, or an NXDOMAIN response if `node` is `None`. The SOA gives the negative
    /// caching TTL (RFC 2308, 3).
    pub(crate) fn put_negative_answer(
        &mut self,
        step: &ChainStep<'a>,
        node: Option<Node<'a>>,
    ) -> Result<(), AnswerError> {
        let Some(soa) = step.zone.set(Rtype::SOA) else {
            return Ok(());
        };
        let Some(rdata) = soa.rdatas().next() else {
            return Ok(());
        };
        self.put_soa(Section::Authority, step, soa, negative_ttl(soa.ttl_s, rdata))?;
        self.put_denial_proof(step, node)
    }

    /// Writes the referral for a name at or below a zone cut: the cut's NS records and their glue (RFC 1034,
    /// 4.3.2, step 3b).
    fn put_referral(&mut self, step: &ChainStep<'a>, cut: Node<'a>, start: usize) -> Result<(), AnswerError> {
        let Some(servers) = cut.set(Rtype::NS) else {
            return Ok(());
        };
        // The NS records of a delegation are never signed.
        let no_signing = None;
        self.put_set(Section::Authority, step.suffix(start), servers, no_signing)?;
        self.put_ds_or_denial(step, cut, start)?;
        self.put_additional_addresses(step, servers, Some(start))
    }

    /// Adds the addresses of a set's targets to the additional section, if this zone has them.
    ///
    /// For a referral, `referral_cut` is the offset of the zone cut in the name. Glue that is required to
    /// follow the referral and does not fit truncates the response (RFC 9471, 3.1). Other addresses that do
    /// not fit are omitted.
    fn put_additional_addresses(
        &mut self,
        step: &ChainStep<'a>,
        set: Set<'a>,
        referral_cut: Option<usize>,
    ) -> Result<(), AnswerError> {
        // Proofs go into the authority section, which must be complete before the additional section starts.
        self.prove_expansions()?;
        let delegated_zone = referral_cut.and_then(|start| step.lower().get(start..));
        let mut signed_sets = 0;
        let targets = set
            .rdatas()
            .filter_map(|rdata| additional_target(set.rtype, rdata));
        for name in targets.take(MAX_ADDITIONAL_LOOKUPS) {
            let Some(target_step) = self.lookup(name) else {
                continue;
            };
            // Skip targets in other zones, and those that a DNAME occludes (RFC 6672, 2.4).
            if !target_step.zone.ptr_eq(step.zone) || target_step.walk.dname.is_some() {
                continue;
            }

            // The client cannot look up a name server that is inside the delegated zone itself.
            let is_required_glue = delegated_zone.is_some_and(|zone| target_step.lower().ends_with(zone));
            let below_cut = target_step.walk.cut.is_some();

            // A lookup hides other tenants' names from a guest, but not below a zone cut. Of such names, the
            // guest may get only the required glue.
            if below_cut
                && !is_required_glue
                && self
                    .guest
                    .is_some_and(|guest| guest.is_foreign(target_step.lower()))
            {
                continue;
            }

            // This zone is not authoritative below a cut, so wildcards and signatures do not apply there.
            let mut node = target_step.walk.exact;
            if node.is_none() && !below_cut {
                node = self.wildcard(&target_step);
            }
            let Some(node) = node else { continue };
            let signing = if below_cut {
                None
            } else {
                self.signature_source(step)
            };
            for rtype in [Rtype::A, Rtype::AAAA] {
                let Some(set) = node.set(rtype) else { continue };
                if signing.is_some() {
                    signed_sets += 1;
                }
                if signed_sets > MAX_SIGNED_ADDITIONAL {
                    continue;
                }
                match self.put_set(Section::Additional, name, set, signing) {
                    Ok(()) => {}
                    Err(AnswerError::Truncated) if !is_required_glue => return Ok(()),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}

/// Whether the wire-form `name` is `ancestor` or below it, ignoring case.
fn is_within(name: &[u8], ancestor: &[u8]) -> bool {
    let Some(offset) = name.len().checked_sub(ancestor.len()) else {
        return false;
    };
    message::starts_label(name, offset) && name[offset..].eq_ignore_ascii_case(ancestor)
}

/// The result of answering one name of a CNAME chain.
pub(crate) enum StepOutcome<'a> {
    /// The chain ends here, with this response code and the result of writing the records.
    End(u16, Result<(), AnswerError>),
    /// The chain continues at this CNAME target.
    Follow(&'a [u8]),
}
