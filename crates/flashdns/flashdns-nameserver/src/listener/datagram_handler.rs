//! Decides what happens to one UDP datagram: it is answered, rate-limited, or queued for an upstream resolver or
//! a signing thread.

use std::net::SocketAddr;

use flashdns_core::{
    Outcome, Transport,
    rrl::Verdict,
    update::{is_update, rcode::NOERROR},
    write_truncated,
};

use crate::{
    client::Client,
    context::{ServerContext, SigningJob},
    forward::PendingLookup,
    listener::{
        datagram::ReplySocket,
        queries::{self, Answerer, QueryResult},
        shedding::DenialBudget,
        signing_queue::Lane,
    },
    metrics::LimitLabels,
    transfer::secondary::{self, is_notify},
    update_queue::{self, UpdateOutcome},
};

/// The context for handling one datagram.
pub(super) struct DatagramHandler<'a> {
    pub(super) shared: &'a ServerContext,
    pub(super) socket: &'a ReplySocket,
    pub(super) answerer: &'a Answerer<'a>,
    /// Set while the listener is overloaded.
    pub(super) denial_budget: Option<&'a DenialBudget>,
}

/// How far a query has been handled.
enum Progress {
    /// The local zones have answered.
    Answered(QueryResult),
    /// The forwarder has taken the query over, and has a reply at once or will send it later.
    Forwarded { is_ready: bool },
}

/// A valid cookie or signature proves the source address. For a guest (a tenant's VM), the node that relays the
/// query vouches for the source.
fn may_be_spoofed(result: &QueryResult, client: &Client) -> bool {
    !result.is_verified && client.guest.is_none()
}

/// Makes the client retry over TCP.
fn truncate(query: &[u8], result: &mut QueryResult, reply: &mut Vec<u8>) {
    write_truncated(query, reply);
    result.answer.lacks_signatures = false;
    if let Outcome::Reply { rcode, .. } = &mut result.answer.outcome {
        *rcode = NOERROR;
    }
}

impl DatagramHandler<'_> {
    /// Writes the reply to a datagram. Returns `false` if there is no reply, or if it will be sent later.
    pub(super) fn reply(&self, from: SocketAddr, datagram: &[u8], reply: &mut Vec<u8>) -> bool {
        let Some((client, query)) = Client::from_datagram(
            from,
            datagram,
            &self.shared.zones.domain,
            &self.shared.proxy_networks,
        ) else {
            return false;
        };
        self.shared.log_to_dnstap(&client, query);
        let is_ready = self.dispatch(&client, query, reply);
        if is_ready {
            self.shared.log_to_dnstap(&client, reply);
        }
        is_ready
    }

    /// Dispatches a message by kind and applies response rate limiting. Returns whether `reply` should be
    /// sent now.
    fn dispatch(&self, client: &Client, query: &[u8], reply: &mut Vec<u8>) -> bool {
        let Self { shared, socket, .. } = self;
        if is_update(query) {
            return matches!(
                update_queue::handle_datagram(shared, query, socket, client, reply),
                UpdateOutcome::Replied
            );
        }
        if is_notify(query) {
            secondary::handle_notify(shared, query, client.address, reply);
            return true;
        }

        let mut result = match self.answer(client, query, reply) {
            Progress::Answered(result) => result,
            Progress::Forwarded { is_ready } => return is_ready,
        };
        if self.should_shed(query, &result) {
            self.count(&result);
            shared.metrics.shed.inc();
            return false;
        }
        let verdict = self.check_rate_limit(client, query, &result);
        if verdict == Verdict::Send && result.answer.lacks_signatures {
            if self.queue_for_signing(client, query, &result) {
                return false;
            }
            shared.metrics.signing_overloads.inc();
            truncate(query, &mut result, reply);
        }
        self.count(&result);
        match verdict {
            Verdict::Send => {}
            Verdict::Slip => write_truncated(query, reply),
            Verdict::Drop => return false,
        }
        result.answer.outcome != Outcome::NoReply
    }

    /// Answers from the local zones. Their answer may be incomplete: it lacks the addresses of an external ALIAS
    /// target, or the query must be forwarded. No thread waits for an upstream, so the query is then answered
    /// from the forwarder's cache, or queued.
    fn answer(&self, client: &Client, query: &[u8], reply: &mut Vec<u8>) -> Progress {
        let forwarder = &self.shared.forwarder;
        let is_signed_or_transfer = queries::is_signed_or_transfer(query);
        let mut result = if is_signed_or_transfer {
            self.answerer.answer_signed_or_transfer(query, client, reply)
        } else {
            self.answerer.answer_unsigned(query, client, reply)
        };
        if result.answer.lacks_signatures {
            return Progress::Answered(result);
        }

        if let Some((name, rtype)) = result.unresolved_alias.take() {
            if let Some(addresses) = forwarder.cached_addresses(&name, rtype, client) {
                result = self.answerer.answer(query, client, Some(&addresses), reply);
            } else if !may_be_spoofed(&result, client) || forwarder.allows_client(client) {
                forwarder.queue(
                    PendingLookup::Alias(name, rtype),
                    query,
                    self.socket,
                    client.clone(),
                );
                return Progress::Forwarded { is_ready: false };
            } else {
                // Spoofed queries could fill the forwarding queue, and they would escape rate limiting, which
                // does not apply to the forwarder's replies.
                truncate(query, &mut result, reply);
            }
        } else if !is_signed_or_transfer
            && let Some(pending) = forwarder.query_to_forward(result.answer.outcome, query, reply, client)
        {
            let is_ready = forwarder.answer_or_queue(pending, query, self.socket, client.clone(), reply);
            return Progress::Forwarded { is_ready };
        }
        Progress::Answered(result)
    }

    fn should_shed(&self, query: &[u8], result: &QueryResult) -> bool {
        let answer = &result.answer;
        self.denial_budget
            .is_some_and(|budget| answer.denies_name && !budget.admit(answer.zone(query)))
    }

    fn count(&self, result: &QueryResult) {
        self.shared
            .metrics
            .queries
            .count(Transport::Udp, result.answer.outcome);
        if result.is_verified {
            self.shared.metrics.cookies_good.inc();
        }
    }

    /// Has a signing thread answer the query again and send the reply. Returns `false` if too many queries of
    /// the zone are waiting.
    fn queue_for_signing(&self, client: &Client, query: &[u8], result: &QueryResult) -> bool {
        let lane = Lane::new(result.answer.zone(query), client, result.is_verified);
        let create_job = || -> SigningJob {
            let socket = self.socket.clone();
            let client = client.clone();
            let query = query.to_vec();
            Box::new(move |shared| {
                let handler = DatagramHandler {
                    shared,
                    socket: &socket,
                    answerer: &Answerer::signing(shared),
                    denial_budget: None,
                };
                handler.answer_and_send(&client, &query);
            })
        };
        self.shared.signing_queue.push(lane, create_job).is_ok()
    }

    /// Answers a query that has already passed rate limiting.
    fn answer_and_send(&self, client: &Client, query: &[u8]) {
        let mut reply = Vec::new();
        match self.answer(client, query, &mut reply) {
            Progress::Answered(result) => self.count(&result),
            Progress::Forwarded { is_ready: true } => {}
            Progress::Forwarded { is_ready: false } => return,
        }
        self.shared.log_to_dnstap(client, &reply);
        if self.socket.send_to(&reply, client.peer).is_err() {
            self.shared.metrics.send_failures.inc();
        }
    }

    /// Counts a response against the client's rate limit, and records in the metrics if it is limited.
    fn check_rate_limit(&self, client: &Client, query: &[u8], result: &QueryResult) -> Verdict {
        let verdict = match &self.shared.response_rate {
            Some(limiter) if may_be_spoofed(result, client) => {
                limiter.count(client.address, query, &result.answer)
            }
            _ => Verdict::Send,
        };
        let labels = match verdict {
            Verdict::Send => return verdict,
            Verdict::Slip => LimitLabels { outcome: "slip" },
            Verdict::Drop => LimitLabels { outcome: "drop" },
        };
        self.shared.metrics.limited.get_or_create(&labels).inc();
        verdict
    }
}
