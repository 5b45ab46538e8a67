//! Answers ordinary queries for all listeners, and signs the response if the query has a TSIG signature.

use std::{cell::OnceCell, sync::Arc};

use arc_swap::Guard;
use flashdns_core::{
    Addresses, DnsName, ExternalTarget, Outcome, QueryContext, Rtype, Snapshot, answer_with_context,
    cookie::{Cookies, Secret},
    serial, tsig,
};
use hearth_service::clock::now_s;

use crate::{
    client::Client,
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
    pub(crate) outcome: Outcome,
    /// The query had a valid cookie or TSIG signature, so it is not treated as possibly spoofed.
    pub(crate) is_verified: bool,
    /// An external ALIAS target and address type. The caller must resolve it and then call [`answer_with_alias_addresses`].
    pub(crate) unresolved_alias: Option<(DnsName, Rtype)>,
}

impl QueryResult {
    pub(crate) fn new(outcome: Outcome, is_verified: bool, alias_target: OnceCell<DnsName>) -> Self {
        let rtype = match outcome {
            Outcome::Reply { rtype, .. } => rtype,
            Outcome::NoReply => None,
        };
        Self {
            outcome,
            is_verified,
            unresolved_alias: alias_target.into_inner().zip(rtype),
        }
    }
}

/// Answers a query again, now that the addresses of its external ALIAS target are known.
pub(crate) fn answer_with_alias_addresses(
    shared: &ServerContext,
    query: &[u8],
    client: &Client,
    addresses: &Addresses,
    out: &mut Vec<u8>,
) -> Outcome {
    let (outcome, _is_verified) =
        Answerer::new(shared).verify_and_respond(query, client, ExternalTarget::Resolved(addresses), out);
    outcome
}

/// The snapshot, cookie secrets and time, loaded once for a batch of queries.
pub(crate) struct Answerer<'a> {
    shared: &'a ServerContext,
    snapshot: Guard<Arc<Snapshot>>,
    /// The secret that issues cookies, and the others that are still accepted.
    secrets: (Secret, Vec<Secret>),
    now_s: u64,
    /// `now_s` on the clock for DNSSEC signatures.
    signing_time_s: u64,
}

impl<'a> Answerer<'a> {
    pub(crate) fn new(shared: &'a ServerContext) -> Self {
        let now_s = now_s();
        Self {
            shared,
            snapshot: shared.published.load(),
            secrets: shared.cookies.load().at(now_s),
            now_s,
            signing_time_s: shared.clock.at(now_s),
        }
    }

    /// See [`Snapshot::prefetch`].
    pub(crate) fn prefetch<'q>(&self, queries: impl Iterator<Item = &'q [u8]>) {
        self.snapshot.prefetch(queries);
    }

    /// Answers an ordinary query. If it has a TSIG signature, verifies it and signs the response.
    pub(crate) fn answer(&self, query: &[u8], client: &Client, out: &mut Vec<u8>) -> QueryResult {
        let alias_target = OnceCell::new();
        let (outcome, is_verified) =
            self.verify_and_respond(query, client, ExternalTarget::Pending(&alias_target), out);
        QueryResult::new(outcome, is_verified, alias_target)
    }

    /// Answers a query that is known to be unsigned.
    pub(crate) fn answer_unsigned(&self, query: &[u8], client: &Client, out: &mut Vec<u8>) -> QueryResult {
        let alias_target = OnceCell::new();
        let (outcome, is_verified) = self.respond(
            query,
            client,
            ExternalTarget::Pending(&alias_target),
            NO_TSIG_BYTES,
            out,
        );
        QueryResult::new(outcome, is_verified, alias_target)
    }

    /// Returns the outcome, and whether a valid cookie or TSIG signature has verified the client.
    fn verify_and_respond(
        &self,
        query: &[u8],
        client: &Client,
        external: ExternalTarget<'_>,
        out: &mut Vec<u8>,
    ) -> (Outcome, bool) {
        let tsig_check = if tsig::may_be_signed(query) && header::is_response(query) == Some(false) {
            check(self.shared, query, out)
        } else {
            TsigCheck::Unsigned
        };
        match tsig_check {
            TsigCheck::Unsigned => self.respond(query, client, external, NO_TSIG_BYTES, out),
            // `check` has already written the error reply.
            TsigCheck::Refused => (outcome_of_reply(out, None), false),
            TsigCheck::Valid(known_key, mut signer) => {
                let (outcome, _) =
                    self.respond(query, client, external, known_key.key.max_signature_len(), out);
                if outcome != Outcome::NoReply {
                    signer.sign(out, self.now_s);
                }
                // A valid signature proves that the client holds the key.
                (outcome, true)
            }
        }
    }

    /// Writes the response, leaving `reserved_bytes` free for a TSIG record. Also returns whether the query
    /// had a valid cookie.
    fn respond(
        &self,
        query: &[u8],
        client: &Client,
        external: ExternalTarget<'_>,
        reserved_bytes: usize,
        out: &mut Vec<u8>,
    ) -> (Outcome, bool) {
        let (current, others) = &self.secrets;
        let context = QueryContext {
            transport: client.protocol.transport(),
            reserved_bytes,
            cookies: Some(Cookies {
                current,
                others,
                // A cookie holds the low 32 bits of the time, which is all that `from_revision` computes.
                now_s: serial::from_revision(self.now_s),
                client: client.address,
            }),
            now_s: self.signing_time_s,
            guest: client.guest.as_ref(),
            // This only decides which primary zones the client sees, so skip the check if there are none.
            may_recurse: self.snapshot.has_primaries() && self.shared.forwarder.allows_client(client),
            external_target: external,
        };
        let result = answer_with_context(&self.snapshot, query, &context, out);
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
            return self.answer(query, client, out);
        }
        let transfer_result = |out: &[u8], is_verified| QueryResult {
            outcome: outcome_of_reply(out, Some(Rtype::IXFR)),
            is_verified,
            unresolved_alias: None,
        };
        let (known_key, signer) = match check(self.shared, query, out) {
            TsigCheck::Unsigned => (None, None),
            TsigCheck::Valid(known_key, signer) => (Some(known_key), Some(signer)),
            TsigCheck::Refused => return transfer_result(out, false),
        };
        outbound::serve_udp(self.shared, query, known_key.as_ref(), client.address, out);
        let is_verified = signer.is_some();
        if let Some(mut signer) = signer {
            signer.sign(out, now_s());
        }
        transfer_result(out, is_verified)
    }
}
