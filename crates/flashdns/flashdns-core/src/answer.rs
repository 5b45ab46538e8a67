//! The answer to one query: RFC 1034 section 4.3.2 with RFC 2308, 4592, 6604, 6672, 6891, 8482 and 9471; for signed
//! zones also RFC 4035, section 3.1, and RFC 9824 (see `proof`).

use std::cell::OnceCell;

use crate::{
    alias::Elsewhere,
    cookie::Cookies,
    dnssec::{Denial, denial, denial::negative_ttl, presigned},
    guest::Guest,
    limits::{
        MAX_ADDITIONAL_LOOKUPS, MAX_CNAME_CHAIN, MAX_NAME, MAX_SIGNED_ADDITIONAL, MAX_TCP_REPLY,
        MAX_UDP_REPLY, PLAIN_UDP_REPLY,
    },
    message::{self, Edns, Flags, Question, Section, Writer, rcode},
    node::{Node, Set},
    primary::Viewer,
    render::Rendered,
    reverse,
    rr::{Rtype, target},
    tree::{Snapshot, Walk},
};

/// How a query came: decides how large its reply may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transport {
    /// A datagram; the client's EDNS size counts, within 512 and [`MAX_UDP_REPLY`] bytes.
    Udp,
    /// A stream; up to [`MAX_TCP_REPLY`] bytes.
    Tcp,
}

/// What became of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing is sent: too short for a header, or itself a response (answering those makes two servers
    /// talk to each other for ever).
    Silence,
    /// The reply is in the buffer.
    Reply {
        /// Response code, the extended bits included.
        rcode: u16,
        /// Type asked for, where the question could be read.
        rtype: Option<Rtype>,
    },
}

/// How a query came, and what its reply must leave room for.
#[derive(Clone, Copy, Debug)]
pub struct Ask<'c> {
    /// How it came.
    pub transport: Transport,
    /// Bytes to leave of what the client takes, for a signature.
    pub room: usize,
    /// What cookies are made with; none: cookies are ignored.
    pub cookies: Option<Cookies<'c>>,
    /// Seconds since 1970: what signatures of signed zones are made for.
    pub now_s: u64,
    /// The guest that asks; none: somebody else, who sees all but what stands in networks of their own.
    pub guest: Option<&'c Guest>,
    /// The client may use this server as its resolver. Its queries with RD set see only approved primary zones.
    pub may_recurse: bool,
    /// What is known where an ALIAS leads to a name that is kept elsewhere.
    pub elsewhere: Elsewhere<'c>,
}

/// Answers one query where no zone is signed; the reply replaces what is in `out`. Never panics, never fails. (A zone
/// that is signed is not answered for to who wants signatures: there is no time to make them for.)
pub fn answer(snapshot: &Snapshot, query: &[u8], transport: Transport, out: &mut Vec<u8>) -> Outcome {
    let ask = Ask {
        transport,
        room: 0,
        cookies: None,
        now_s: 0,
        guest: None,
        may_recurse: false,
        elsewhere: Elsewhere::Unknown,
    };
    answer_to(snapshot, query, &ask, out).0
}

/// As [`answer()`]; also tells whether the client returned a good cookie, and so has the address that it says it has.
pub fn answer_to(snapshot: &Snapshot, query: &[u8], ask: &Ask<'_>, out: &mut Vec<u8>) -> (Outcome, bool) {
    out.clear();
    let Some((id, flags)) = message::header(query) else {
        return (Outcome::Silence, false);
    };
    if flags.is_response() {
        return (Outcome::Silence, false);
    }
    let reply = |rcode, rtype| Outcome::Reply { rcode, rtype };
    // Replies without a record fit every transport.
    let plain = PLAIN_UDP_REPLY;
    if flags.opcode() != 0 {
        Writer::new(out, plain, id, flags, None, None).finish(rcode::NOTIMP);
        return (reply(rcode::NOTIMP, None), false);
    }
    let (question, edns) = match message::body(query) {
        Ok(parts) => parts,
        Err(question) => {
            Writer::new(out, plain, id, flags, question, None).finish(rcode::FORMERR);
            return (reply(rcode::FORMERR, question.map(|q| q.rtype)), false);
        }
    };
    let cookie = edns.and_then(|edns| edns.cookie).zip(ask.cookies);
    let is_proven = cookie.is_some_and(|(sent, cookies)| cookies.is_good(sent));
    let limit = limit(ask.transport, edns).saturating_sub(ask.room).max(MIN_ROOM);
    let writer = Writer::new(out, limit, id, flags, Some(question), edns)
        .with_cookie(cookie.map(|(sent, cookies)| cookies.make(sent)));
    let made = Made::default();
    let viewer = Viewer::new(ask.guest, ask.may_recurse && flags.has(Flags::RD));
    let primary = snapshot.primary_for(question.name, question.rtype == Rtype::DS, viewer);
    let tree = primary.map_or(snapshot, |zone| &zone.tree);
    let dnssec_ok = edns.is_some_and(|edns| edns.dnssec_ok);
    let rendered = tree
        .rendered
        .as_ref()
        .filter(|_| dnssec_ok)
        .map(|slot| slot.load());
    let mut responder = Responder {
        main: snapshot,
        viewer,
        snapshot: tree,
        rendered: rendered.as_ref().map_or(&[], |zones| zones),
        expanded: Vec::new(),
        proved: Vec::new(),
        question,
        writer,
        made: &made,
        dnssec_ok,
        now_s: ask.now_s,
        // A primary zone is visible whole or not at all.
        guest: ask.guest.filter(|_| primary.is_none()),
        elsewhere: ask.elsewhere,
    };
    let rcode = responder.respond(edns);
    responder.writer.finish(rcode);
    (reply(rcode, Some(question.rtype)), is_proven)
}

/// Writes the reply to a query that is not answered over UDP: with TC, so that the client comes over TCP.
pub fn truncated(query: &[u8], out: &mut Vec<u8>) {
    message::truncated(query, out);
}

/// Room that a reply has at least: header, the longest question, OPT and a cookie.
const MIN_ROOM: usize = 12 + MAX_NAME + 4 + 11 + 28;

/// Largest reply to a client.
pub(crate) fn limit(transport: Transport, edns: Option<Edns<'_>>) -> usize {
    match (transport, edns) {
        (Transport::Tcp, _) => MAX_TCP_REPLY,
        (Transport::Udp, None) => PLAIN_UDP_REPLY,
        (Transport::Udp, Some(edns)) => usize::from(edns.udp_size).clamp(PLAIN_UDP_REPLY, MAX_UDP_REPLY),
    }
}

/// Names made by DNAMEs: at most one for each step of a chain.
type Made = [OnceCell<Box<[u8]>>; MAX_CNAME_CHAIN];

/// Why a reply is not what it should be.
pub(crate) enum Failed {
    /// It does not fit: the truncation flag is set; nothing more goes into it.
    Truncated,
    /// The zone is signed and cannot be now: the reply is an error, without a record.
    Unsignable,
    /// It is not known here what is kept elsewhere: the reply is an error, without a record.
    Unknown,
}

pub(crate) struct Responder<'o, 'a> {
    pub(crate) main: &'a Snapshot,
    pub(crate) viewer: Viewer<'a>,
    /// The tree that answers: the main one, or a primary zone's.
    pub(crate) snapshot: &'a Snapshot,
    /// The signatures of that tree's zones.
    pub(crate) rendered: &'a [Rendered],
    /// Names that were answered from a wildcard, and still need their proof.
    pub(crate) expanded: Vec<&'a [u8]>,
    /// Owners of the stored NSEC and NSEC3 records in the response.
    pub(crate) proved: Vec<Node<'a>>,
    pub(crate) question: Question<'a>,
    pub(crate) writer: Writer<'o, 'a>,
    made: &'a Made,
    /// Signatures are wanted.
    pub(crate) dnssec_ok: bool,
    pub(crate) now_s: u64,
    pub(crate) guest: Option<&'a Guest>,
    pub(crate) elsewhere: Elsewhere<'a>,
}

/// One name on the way from the question along its CNAMEs.
pub(crate) struct Step<'a> {
    /// The name as it was written where it came from.
    pub(crate) name: &'a [u8],
    lower: [u8; MAX_NAME],
    pub(crate) walk: Walk<'a>,
    /// Apex of the zone.
    pub(crate) zone: Node<'a>,
    /// Where the zone's apex starts in the name.
    pub(crate) apex: usize,
    /// Only the parent's side of a zone cut counts: a DS question at the apex of a zone served here too.
    pub(crate) parent_side: bool,
}

impl<'a> Step<'a> {
    pub(crate) fn lower(&self) -> &[u8] {
        self.lower.get(..self.name.len()).unwrap_or(&[])
    }

    /// The tail of the name that starts at `at`.
    pub(crate) fn tail(&self, at: usize) -> &'a [u8] {
        self.name.get(at..).unwrap_or(&[0])
    }
}

impl<'a> Responder<'_, 'a> {
    fn respond(&mut self, edns: Option<Edns<'_>>) -> u16 {
        const CLASS_IN: u16 = 1;
        if edns.is_some_and(|edns| edns.version != 0) {
            return rcode::BADVERS;
        }
        match self.question.rtype {
            // No transfers: whoever asks is not known to be a secondary.
            Rtype::AXFR | Rtype::IXFR => return rcode::REFUSED,
            Rtype::ANY => {}
            // RFC 9824, 3.5: it only stands in proofs.
            Rtype::NXNAME => return rcode::FORMERR,
            rtype if rtype.is_meta() => return rcode::NOTIMP,
            _ => {}
        }
        if self.question.class != CLASS_IN {
            return rcode::REFUSED;
        }
        let start = self.writer.mark();
        let (rcode, done) = self.follow(edns.is_some_and(|edns| edns.compact_ok));
        match done.and_then(|()| self.prove_expansions()) {
            Ok(()) => rcode,
            Err(Failed::Truncated) => {
                self.writer.truncate();
                rcode
            }
            Err(Failed::Unsignable | Failed::Unknown) => {
                self.writer.back(start);
                self.writer.clear(Flags::AA);
                rcode::SERVFAIL
            }
        }
    }

    /// Follows CNAMEs and DNAMEs from the question to its end. They are followed within one zone only: what another
    /// zone says of the target is for the client to ask.
    fn follow(&mut self, compact_ok: bool) -> (u16, Result<(), Failed>) {
        let mut name = self.question.name;
        let mut zone: Option<Node<'a>> = None;
        let mut seen: [&[u8]; MAX_CNAME_CHAIN] = [&[]; MAX_CNAME_CHAIN];
        for place in 0..MAX_CNAME_CHAIN {
            let Some(step) = self.step(name) else {
                return (
                    if zone.is_none() {
                        rcode::REFUSED
                    } else {
                        rcode::NOERROR
                    },
                    Ok(()),
                );
            };
            if zone.is_some_and(|zone| !zone.is(step.zone)) {
                break;
            }
            if zone.is_none() && self.is_unable(&step) {
                return (rcode::SERVFAIL, Err(Failed::Unsignable));
            }
            zone = Some(step.zone);
            match self.at(&step) {
                // RFC 9824, 3.1: the proof is one of a name without the type, and the code has to fit it.
                Found::End(rcode::NXDOMAIN, result) if !compact_ok && self.denies_compactly(&step) => {
                    return (rcode::NOERROR, result);
                }
                Found::End(rcode, result) => return (rcode, result),
                Found::Alias(target) => {
                    if let Some(seen) = seen.get_mut(place) {
                        *seen = name;
                    }
                    name = target;
                    if self.leaves_tree(name) {
                        break;
                    }
                }
            }
            if seen.iter().any(|known| known.eq_ignore_ascii_case(name)) {
                break;
            }
        }
        (rcode::NOERROR, Ok(()))
    }

    /// Whether the target of a CNAME is answered from another tree, such as that of a primary zone below this zone.
    fn leaves_tree(&self, name: &[u8]) -> bool {
        let primary = self.main.primary_for(name, false, self.viewer);
        !std::ptr::eq(primary.map_or(self.main, |zone| &zone.tree), self.snapshot)
    }

    pub(crate) fn step(&self, name: &'a [u8]) -> Option<Step<'a>> {
        let mut lower = [0; MAX_NAME];
        let filled = lower.get_mut(..name.len())?;
        filled.copy_from_slice(name);
        filled.make_ascii_lowercase();
        let mut walk = self.snapshot.walk_as(self.guest, filled);
        let inside = self
            .guest
            .and_then(|guest| self.snapshot.inside(guest.network, filled));
        if let Some(node) = inside {
            // What stands in the guest's own network comes first. It may lie in no zone, as its reverse names do.
            walk = Walk {
                zone: walk.zone.or(Some((node, 0))),
                exact: Some(node),
                ..Walk::default()
            };
        }
        let (zone, apex) = walk.zone?;
        if !self.snapshot.presigned.is_empty() && walk.exact.is_some_and(presigned::is_hashed_owner) {
            walk.exact = None;
            walk.encloser = apex;
        }
        let above = walk
            .parent
            .filter(|_| self.question.rtype == Rtype::DS && apex == 0);
        let parent_side = above.is_some();
        let (zone, apex) = above.unwrap_or((zone, apex));
        Some(Step {
            name,
            lower,
            walk,
            zone,
            apex,
            parent_side,
        })
    }

    /// Writes what is to be said at one name.
    fn at(&mut self, step: &Step<'a>) -> Found<'a> {
        let asks_ds = self.question.rtype == Rtype::DS;
        if let Some((cut, start)) = step.walk.cut
            && !(asks_ds && start == 0)
        {
            return Found::End(rcode::NOERROR, self.referral(step, cut, start));
        }
        self.writer.set(Flags::AA);
        if let Some((owner, start)) = step.walk.redirect.filter(|_| !step.parent_side) {
            return self.redirect(step, owner, start);
        }
        let node = step.walk.exact.or_else(|| self.wildcard(step));
        // That a network has addresses of others is as little to be seen as that it has none.
        let is_network = self.guest.is_some() && reverse::is_part(step.lower());
        let node = node.or_else(|| is_network.then(Node::vacant));
        let Some(node) = node else {
            return Found::End(rcode::NXDOMAIN, self.negative(step, None));
        };
        let wanted = self.question.rtype;
        if let Some(alias) = node.set(Rtype::CNAME)
            && !matches!(wanted, Rtype::CNAME | Rtype::ANY)
            && !(matches!(wanted, Rtype::RRSIG | Rtype::NSEC) && self.has_beside_alias(step, node))
        {
            let zone = self.signs(step);
            return match (
                self.put_set(Section::Answer, step.name, alias, zone),
                alias.rdatas().next(),
            ) {
                (Ok(()), Some(target)) => Found::Alias(target),
                (Err(failed), _) => Found::End(rcode::NOERROR, Err(failed)),
                (Ok(()), None) => Found::End(rcode::NOERROR, Err(Failed::Truncated)),
            };
        }
        if let Some(result) = self.made(step, node) {
            return Found::End(rcode::NOERROR, result);
        }
        if let Some(found) = self.aliased(step, node) {
            return found;
        }
        let set = match wanted {
            // RFC 8482, 4.1: one record set, the smallest, so that ANY is no lever for attacks.
            Rtype::ANY => {
                let is_signed = self.signing(step).is_some() || node.set(Rtype::RRSIG).is_some();
                let sets = node
                    .sets()
                    .filter(|set| !is_signed || !denial::is_made(set.rtype));
                sets.min_by_key(|set| set.weight())
            }
            wanted => node.set(wanted),
        };
        let result = match set {
            Some(set) => self.positive(step, set),
            None => self.negative(step, Some(node)),
        };
        Found::End(rcode::NOERROR, result)
    }

    /// Whether a name with a CNAME has the RRSIG or NSEC records that are asked for.
    fn has_beside_alias(&self, step: &Step<'a>, node: Node<'a>) -> bool {
        let wanted = self.question.rtype;
        match self.signing(step) {
            Some(zone) => wanted == Rtype::RRSIG || !matches!(zone.denial(), Denial::Nsec3(_)),
            None => node.set(wanted).is_some(),
        }
    }

    /// A name below a DNAME: the DNAME, and the CNAME that it stands for (RFC 6672, 3.2 and 3.3).
    fn redirect(&mut self, step: &Step<'a>, owner: Node<'a>, start: usize) -> Found<'a> {
        let truncated = Found::End(rcode::NOERROR, Err(Failed::Truncated));
        let Some(set) = owner.set(Rtype::DNAME) else {
            return truncated;
        };
        let (Some(target), Some(prefix)) = (set.rdatas().next(), step.name.get(..start)) else {
            return truncated;
        };
        let zone = self.signs(step);
        if let Err(failed) = self.put_set(Section::Answer, step.tail(start), set, zone) {
            return Found::End(rcode::NOERROR, Err(failed));
        }
        if prefix.len() + target.len() > MAX_NAME {
            return Found::End(rcode::YXDOMAIN, Ok(()));
        }
        let free = self.made.iter().find(|cell| cell.get().is_none());
        let Some(name) = free.map(|cell| cell.get_or_init(|| [prefix, target].concat().into())) else {
            return Found::End(rcode::NOERROR, Ok(()));
        };
        if self
            .writer
            .put(Section::Answer, step.name, Rtype::CNAME, set.ttl_s, name)
            .is_err()
        {
            return truncated;
        }
        // The CNAME is what was asked for; and a DNAME into its own subtree only makes names longer.
        let is_asked = self.question.rtype == Rtype::CNAME;
        let is_loop = target
            .len()
            .checked_sub(step.name.len() - start)
            .is_some_and(|at| {
                message::starts_label(target, at)
                    && target
                        .get(at..)
                        .is_some_and(|tail| tail.eq_ignore_ascii_case(step.tail(start)))
            });
        if is_asked || is_loop {
            return Found::End(rcode::NOERROR, Ok(()));
        }
        Found::Alias(name)
    }

    /// RFC 4592, 3.3.1: the wildcard directly below the closest encloser, and no other.
    pub(crate) fn wildcard(&self, step: &Step<'a>) -> Option<Node<'a>> {
        let mut wire = [0; MAX_NAME + 2];
        let encloser = step.lower().get(step.walk.encloser..)?;
        let wire = wire.get_mut(..encloser.len() + 2)?;
        let (star, rest) = wire.split_at_mut(2);
        star.copy_from_slice(b"\x01*");
        rest.copy_from_slice(encloser);
        match self.guest {
            None => self.snapshot.node(wire),
            guest => self.snapshot.walk_as(guest, wire).exact,
        }
    }

    fn positive(&mut self, step: &Step<'a>, set: Set<'a>) -> Result<(), Failed> {
        if set.rtype == Rtype::SOA {
            return self.put_soa(Section::Answer, step, set, set.ttl_s);
        }
        let zone = self.signs(step);
        self.put_set(Section::Answer, step.name, set, zone)?;
        self.addresses(step, set, None)
    }

    /// NODATA or (without a node) NXDOMAIN: the SOA tells how long that may be remembered (RFC 2308, 3).
    pub(crate) fn negative(&mut self, step: &Step<'a>, node: Option<Node<'a>>) -> Result<(), Failed> {
        let Some(soa) = step.zone.set(Rtype::SOA) else {
            return Ok(());
        };
        let Some(rdata) = soa.rdatas().next() else {
            return Ok(());
        };
        self.put_soa(Section::Authority, step, soa, negative_ttl(soa.ttl_s, rdata))?;
        self.deny(step, node)
    }

    /// A name at or below a zone cut: the cut's NS and their addresses (RFC 1034, 4.3.2, 3b).
    fn referral(&mut self, step: &Step<'a>, cut: Node<'a>, start: usize) -> Result<(), Failed> {
        let Some(servers) = cut.set(Rtype::NS) else {
            return Ok(());
        };
        self.put_set(Section::Authority, step.tail(start), servers, None)?;
        self.vouch(step, cut, start)?;
        self.addresses(step, servers, Some(start))
    }

    /// Adds the addresses of a set's targets, as far as this zone knows them. It fails when an
    /// address did not fit without which the cut at `cut` cannot be followed: RFC 9471, 3.1 wants TC then.
    fn addresses(&mut self, step: &Step<'a>, set: Set<'a>, cut: Option<usize>) -> Result<(), Failed> {
        self.prove_expansions()?;
        let mut signed = 0;
        let targets = set.rdatas().filter_map(|rdata| target(set.rtype, rdata));
        for name in targets.take(MAX_ADDITIONAL_LOOKUPS) {
            let found = self.step(name);
            // What lies below a DNAME is not there (RFC 6672, 2.4).
            let is_here = |found: &Step<'_>| found.zone.is(step.zone) && found.walk.redirect.is_none();
            let Some(found) = found.filter(is_here) else {
                continue;
            };
            let needed = cut.is_some_and(|start| {
                step.lower()
                    .get(start..)
                    .is_some_and(|cut| found.lower().ends_with(cut))
            });
            let below_cut = found.walk.cut.is_some();
            // The walk hides nothing below a cut: a guest is told what it needs to get there, and no more.
            if below_cut && !needed && self.guest.is_some_and(|guest| guest.is_foreign(found.lower())) {
                continue;
            }
            let node = found
                .walk
                .exact
                .or_else(|| if below_cut { None } else { self.wildcard(&found) });
            let Some(node) = node else { continue };
            let zone = if below_cut { None } else { self.signs(step) };
            for rtype in [Rtype::A, Rtype::AAAA] {
                let Some(set) = node.set(rtype) else { continue };
                signed += usize::from(zone.is_some());
                if signed > MAX_SIGNED_ADDITIONAL {
                    continue;
                }
                match self.put_set(Section::Additional, name, set, zone) {
                    Ok(()) => {}
                    Err(Failed::Truncated) if !needed => return Ok(()),
                    Err(failed) => return Err(failed),
                }
            }
        }
        Ok(())
    }
}

pub(crate) enum Found<'a> {
    End(u16, Result<(), Failed>),
    Alias(&'a [u8]),
}
