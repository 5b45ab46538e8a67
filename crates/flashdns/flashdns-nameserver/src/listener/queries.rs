//! Answers ordinary queries for all listeners, and signs the response if the query has a TSIG signature.

use std::cell::OnceCell;

use flashdns_core::{Addresses, Ask, DnsName, Elsewhere, Outcome, Rtype, answer_to, cookie::Cookies, tsig};
use hearth_service::clock::now_s;

use crate::{
    client::Client,
    context::ServerContext,
    store::cookies,
    transfer::outbound,
    tsig::{TsigCheck, check},
};

/// Whether a datagram is other than a plain question: signed, or a question for a transfer. A cheap look.
pub(crate) fn is_special(query: &[u8]) -> bool {
    tsig::may_be_signed(query) || outbound::is_wanted(query)
}

/// The outcome that is counted for a reply that was written here.
fn outcome(out: &[u8], rtype: Option<Rtype>) -> Outcome {
    match out.get(3) {
        Some(flags) => Outcome::Reply {
            rcode: u16::from(flags & 0xf),
            rtype,
        },
        None => Outcome::Silence,
    }
}

/// What became of a question.
pub(crate) struct QueryResult {
    pub(crate) outcome: Outcome,
    /// The client is who it says it is.
    pub(crate) is_proven: bool,
    /// The addresses of this name elsewhere have to be known first, see [`complete`]: an ALIAS leads there.
    pub(crate) wanted: Option<(DnsName, Rtype)>,
}

/// Answers an ordinary question that may be signed; the reply then is too.
pub(crate) fn answer(
    shared: &ServerContext,
    query: &[u8],
    client: &Client,
    cookies: Option<Cookies<'_>>,
    out: &mut Vec<u8>,
) -> QueryResult {
    let place = OnceCell::new();
    let (outcome, is_proven) = answer_with(shared, query, client, cookies, Elsewhere::Wanted(&place), out);
    QueryResult::new(outcome, is_proven, place)
}

impl QueryResult {
    pub(crate) fn new(outcome: Outcome, is_proven: bool, place: OnceCell<DnsName>) -> Self {
        let rtype = match outcome {
            Outcome::Reply { rtype, .. } => rtype,
            Outcome::Silence => None,
        };
        Self {
            outcome,
            is_proven,
            wanted: place.into_inner().zip(rtype),
        }
    }
}

/// Answers a question again, with the addresses of the name elsewhere that were wanted.
pub(crate) fn complete(
    shared: &ServerContext,
    query: &[u8],
    client: &Client,
    addresses: &Addresses,
    out: &mut Vec<u8>,
) -> Outcome {
    let secrets = shared.cookies.load().at(now_s());
    let cookies = cookies::for_client(&secrets, client.address);
    answer_with(shared, query, client, cookies, Elsewhere::Known(addresses), out).0
}

fn answer_with(
    shared: &ServerContext,
    query: &[u8],
    client: &Client,
    cookies: Option<Cookies<'_>>,
    elsewhere: Elsewhere<'_>,
    out: &mut Vec<u8>,
) -> (Outcome, bool) {
    let checked = if tsig::may_be_signed(query) && !is_response(query) {
        check(shared, query, out)
    } else {
        TsigCheck::Unsigned
    };
    let snapshot = shared.published.load();
    let ask = |room| Ask {
        transport: client.protocol.transport(),
        room,
        cookies,
        now_s: shared.clock.now_s(),
        guest: client.guest.as_ref(),
        may_recurse: snapshot.has_primaries() && shared.forwarder.serves(client),
        elsewhere,
    };
    match checked {
        TsigCheck::Unsigned => answer_to(&snapshot, query, &ask(0), out),
        TsigCheck::Refused => (outcome(out, None), false),
        TsigCheck::Good(known, mut signer) => {
            let (outcome, _) = answer_to(&snapshot, query, &ask(known.key.room()), out);
            if outcome != Outcome::Silence {
                signer.sign(out, now_s());
            }
            // Nobody else has the key.
            (outcome, true)
        }
    }
}

fn is_response(query: &[u8]) -> bool {
    query.get(2).is_none_or(|flags| flags & 0x80 != 0)
}

/// Answers a datagram that [`is_special`].
pub(crate) fn special(
    shared: &ServerContext,
    query: &[u8],
    client: &Client,
    cookies: Option<Cookies<'_>>,
    out: &mut Vec<u8>,
) -> QueryResult {
    if !outbound::is_wanted(query) {
        return answer(shared, query, client, cookies, out);
    }
    let transfer = |out: &[u8], is_proven| QueryResult {
        outcome: outcome(out, Some(Rtype::IXFR)),
        is_proven,
        wanted: None,
    };
    let (known, signer) = match check(shared, query, out) {
        TsigCheck::Unsigned => (None, None),
        TsigCheck::Good(known, signer) => (Some(known), Some(signer)),
        TsigCheck::Refused => return transfer(out, false),
    };
    outbound::over_udp(shared, query, known.as_ref(), client.address, out);
    let is_proven = signer.is_some();
    if let Some(mut signer) = signer {
        signer.sign(out, now_s());
    }
    transfer(out, is_proven)
}
