//! Answers ordinary queries for all listeners, and signs the response if the query has a TSIG signature.

use std::{cell::OnceCell, sync::Arc};

use arc_swap::Guard;
use flashdns_core::{
    Addresses, Answer, DnsName, ExternalTarget, Outcome, Prefetched, QueryContext, Rtype, Snapshot,
    answer_with_context,
    cookie::{Cookies, Secret},
    serial, tsig,
};
use hearth_service::clock::now_s;

use crate::{
    client::{Client, own_address},
    context::ServerContext,
    header,
    rotation::rotate,
    transfer::outbound,
    tsig::{TsigCheck, check},
};

/// An unsigned response reserves no space for a TSIG record.
const NO_TSIG_BYTES: usize = 0;

/// Returns whether a datagram may be signed or may request a zone transfer. This is a cheap check that keeps
/// plain queries on the fast path.
pub(crate) fn is_signed_or_transfer(query: &[u8]) -> bool {
    tsig::may_be_signed(query) || outbound::may_be_transfer_request(query)
}

/// Derives the outcome for the metrics from a reply that has already been written to `out`.
fn outcome_of_reply(out: &[u8], rtype: Option<Rtype>) -> Outcome {
    match header::rcode(out) {
        Some(rcode) => Outcome::Reply { rcode, rtype },
        None => Outcome::NoReply,
    }
}

/// The result of answering a query from the snapshot.
pub(crate) struct QueryResult {
    pub(crate) answer: Answer,
    /// The query had a valid cookie or TSIG signature, so it is not treated as possibly spoofed.
    pub(crate) is_verified: bool,
    /// Set if the answer needs the addresses of an external ALIAS target: the target and the address type.
    /// The caller must then discard the reply, resolve the target and answer again with its addresses.
    pub(crate) unresolved_alias: Option<(DnsName, Rtype)>,
}

impl QueryResult {
    /// `alias_target` is the cell that was passed as [`ExternalTarget::Pending`]. Answering fills it if the
    /// answer depends on an external ALIAS target.
    pub(crate) fn new(answer: Answer, is_verified: bool, alias_target: OnceCell<DnsName>) -> Self {
        let rtype = match answer.outcome {
            Outcome::Reply { rtype, .. } => rtype,
            Outcome::NoReply => None,
        };
        Self {
            answer,
            is_verified,
            unresolved_alias: alias_target.into_inner().zip(rtype),
        }
    }
}

/// Answers a batch of queries. It loads the snapshot, the cookie secrets and the time once for the whole
/// batch.
pub(crate) struct Answerer<'a> {
    shared: &'a ServerContext,
    snapshot: Guard<Arc<Snapshot>>,
    /// The secret that issues cookies, and the others that are still accepted.
    cookie_secrets: (Secret, Vec<Secret>),
    /// The system time, for cookies and TSIG.
    now_s: u64,
    /// The time for DNSSEC signatures, whose clock may be offset from the system clock.
    signing_time_s: u64,
    may_sign: bool,
    prefetched: Prefetched,
}

impl<'a> Answerer<'a> {
    pub(crate) fn new(shared: &'a ServerContext) -> Self {
        let now_s = now_s();
        Self {
            shared,
            snapshot: shared.published.load(),
            cookie_secrets: shared.cookies.load().at(now_s),
            now_s,
            signing_time_s: shared.clock.at(now_s),
            may_sign: false,
            prefetched: Prefetched::default(),
        }
    }

    /// Like [`Self::new`], but computes missing DNSSEC signatures. Only the signing threads use it.
    pub(crate) fn signing(shared: &'a ServerContext) -> Self {
        Self {
            may_sign: true,
            ..Self::new(shared)
        }
    }

    /// Loads the names that `queries` ask for into the CPU cache. See [`Snapshot::prefetch`].
    pub(crate) fn prefetch<'q>(&mut self, queries: impl Iterator<Item = &'q [u8]>) {
        self.prefetched = self.snapshot.prefetch(queries);
    }

    /// Answers an ordinary query. If it has a TSIG signature, verifies it and signs the response. `addresses`
    /// are those of an external ALIAS target, once they are known.
    pub(crate) fn answer(
        &self,
        query: &[u8],
        client: &Client,
        addresses: Option<&Addresses>,
        out: &mut Vec<u8>,
    ) -> QueryResult {
        let alias_target = OnceCell::new();
        let external = addresses.map_or(ExternalTarget::Pending(&alias_target), ExternalTarget::Resolved);
        let (answer, is_verified) = self.verify_and_respond(query, client, external, out);
        QueryResult::new(answer, is_verified, alias_target)
    }

    /// Answers a query that is known to be unsigned.
    pub(crate) fn answer_unsigned(&self, query: &[u8], client: &Client, out: &mut Vec<u8>) -> QueryResult {
        let alias_target = OnceCell::new();
        let answer = self.respond(
            &self.snapshot,
            query,
            client,
            ExternalTarget::Pending(&alias_target),
            NO_TSIG_BYTES,
            out,
        );
        QueryResult::new(answer, answer.has_valid_cookie, alias_target)
    }

    /// Returns the answer, and whether a valid cookie or TSIG signature has verified the client.
    fn verify_and_respond(
        &self,
        query: &[u8],
        client: &Client,
        external: ExternalTarget<'_>,
        out: &mut Vec<u8>,
    ) -> (Answer, bool) {
        let tsig_check = if tsig::may_be_signed(query) && header::is_response(query) == Some(false) {
            check(self.shared, query, out)
        } else {
            TsigCheck::Unsigned
        };
        match tsig_check {
            TsigCheck::Unsigned => {
                let answer = self.respond(&self.snapshot, query, client, external, NO_TSIG_BYTES, out);
                (answer, answer.has_valid_cookie)
            }
            // `check` has already written the error reply.
            TsigCheck::Refused => {
                let is_verified = false;
                (Answer::without_zone(outcome_of_reply(out, None)), is_verified)
            }
            TsigCheck::Valid(known_key, mut signer) => {
                let tsig_bytes = known_key.key.max_signature_len();
                let answer = match outbound::for_soa_query(self.shared, query, &known_key, client.address) {
                    Some(zone) => {
                        // Only the main tree is filtered for guests.
                        let client = Client {
                            guest: None,
                            ..client.clone()
                        };
                        self.respond(&zone, query, &client, external, tsig_bytes, out)
                    }
                    None => self.respond(&self.snapshot, query, client, external, tsig_bytes, out),
                };
                if answer.outcome != Outcome::NoReply {
                    signer.sign(out, self.now_s);
                }
                // A valid signature verifies the client even without a cookie.
                let is_verified = true;
                (answer, is_verified)
            }
        }
    }

    /// Writes the response, leaving `reserved_bytes` free for a TSIG record.
    fn respond(
        &self,
        snapshot: &Snapshot,
        query: &[u8],
        client: &Client,
        external: ExternalTarget<'_>,
        reserved_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Answer {
        let (current, others) = &self.cookie_secrets;
        let context = QueryContext {
            transport: client.protocol.transport(),
            reserved_bytes,
            cookies: Some(Cookies {
                current,
                others,
                // A cookie holds only the low 32 bits of the time. `from_revision` performs that truncation.
                now_s: serial::from_revision(self.now_s),
                client: client.address,
            }),
            now_s: self.signing_time_s,
            may_sign: self.may_sign,
            guest: client.guest.as_ref(),
            client_address: own_address(client.address),
            server_id: self.shared.server_id.as_deref().map(str::as_bytes),
            // `may_recurse` only decides which of the projects' primary zones the client sees. If there are
            // no such zones, the check of the client's network is skipped.
            may_recurse: snapshot.has_own_tree_zones() && self.shared.forwarder.allows_client(client),
            external_target: external,
            prefetched: Some(&self.prefetched),
        };
        let result = answer_with_context(snapshot, query, &context, out);
        if self.shared.rotates_addresses {
            rotate(out);
        }
        result
    }

    /// Answers a datagram for which [`is_signed_or_transfer`] returned `true`.
    pub(crate) fn answer_signed_or_transfer(
        &self,
        query: &[u8],
        client: &Client,
        out: &mut Vec<u8>,
    ) -> QueryResult {
        if !outbound::may_be_transfer_request(query) {
            return self.answer(query, client, None, out);
        }

        // IXFR is the only kind of transfer that is answered over UDP, so the metrics count all as IXFR.
        let transfer_result = |out: &[u8], is_verified| QueryResult {
            answer: Answer::without_zone(outcome_of_reply(out, Some(Rtype::IXFR))),
            is_verified,
            unresolved_alias: None,
        };
        let (known_key, signer) = match check(self.shared, query, out) {
            TsigCheck::Unsigned => (None, None),
            TsigCheck::Valid(known_key, signer) => (Some(known_key), Some(signer)),
            // `check` has already written the error reply.
            TsigCheck::Refused => {
                let is_verified = false;
                return transfer_result(out, is_verified);
            }
        };
        outbound::serve_udp(self.shared, query, known_key.as_ref(), client.address, out);
        let is_verified = signer.is_some();
        if let Some(mut signer) = signer {
            signer.sign(out, now_s());
        }
        transfer_result(out, is_verified)
    }
}
