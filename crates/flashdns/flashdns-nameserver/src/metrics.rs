//! The Prometheus metrics of FlashDNS.

use std::sync::{
    Arc,
    atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use flashdns_core::{Outcome, Rtype, Transport};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric},
    metrics::{MetricType, counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

/// Query types that have their own label value. All other types are counted as `other`.
const TYPES: [(Rtype, &str); 10] = [
    (Rtype::A, "A"),
    (Rtype::AAAA, "AAAA"),
    (Rtype::PTR, "PTR"),
    (Rtype::SOA, "SOA"),
    (Rtype::NS, "NS"),
    (Rtype::CNAME, "CNAME"),
    (Rtype::TXT, "TXT"),
    (Rtype::MX, "MX"),
    (Rtype::SRV, "SRV"),
    (Rtype::ANY, "ANY"),
];
/// The index that counts queries whose type is not in [`TYPES`].
const OTHER_TYPE_INDEX: usize = TYPES.len();
/// The index that counts packets without a readable question.
const NO_TYPE_INDEX: usize = TYPES.len() + 1;
/// Stands in for the response code of packets that get no reply.
const NO_REPLY: u16 = u16::MAX;
/// Response codes that have their own label value.
const RCODES: [(u16, &str); 8] = [
    (0, "NOERROR"),
    (1, "FORMERR"),
    (2, "SERVFAIL"),
    (3, "NXDOMAIN"),
    (4, "NOTIMP"),
    (5, "REFUSED"),
    (16, "BADVERS"),
    (NO_REPLY, "silence"),
];
/// The index that counts response codes that are not in [`RCODES`].
const OTHER_RCODE_INDEX: usize = RCODES.len();
const TRANSPORTS: [&str; 2] = ["udp", "tcp"];
/// The named types, plus `other` and `none` (the query had no readable type).
const TYPE_LABEL_COUNT: usize = TYPES.len() + 2;
/// The named response codes, plus `other`.
const RCODE_LABEL_COUNT: usize = RCODES.len() + 1;

/// Counters indexed by `[transport][response code][query type]`.
type CounterTable = [[[AtomicU64; TYPE_LABEL_COUNT]; RCODE_LABEL_COUNT]; TRANSPORTS.len()];

fn cells(table: &CounterTable) -> impl Iterator<Item = &AtomicU64> {
    table.iter().flatten().flatten()
}

fn rcode_label(index: usize) -> &'static str {
    match RCODES.get(index) {
        Some(&(_, name)) => name,
        None => "other",
    }
}

fn type_label(index: usize) -> &'static str {
    match index {
        OTHER_TYPE_INDEX => "other",
        NO_TYPE_INDEX => "none",
        _ => TYPES[index].1,
    }
}

/// Number of copies of the counters. Threads are assigned to them round-robin, so that cores do not contend
/// for a cache line.
const STRIPES: usize = 64;

/// Query counts by transport, response code and type. These are plain atomics because every packet updates
/// one.
#[derive(Debug)]
pub(crate) struct QueryCounters(Box<[CounterTable]>);

impl Default for QueryCounters {
    fn default() -> Self {
        Self((0..STRIPES).map(|_| CounterTable::default()).collect())
    }
}

impl QueryCounters {
    /// Returns the calling thread's copy of the counters.
    fn stripe(&self) -> &CounterTable {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = NEXT.fetch_add(1, Relaxed) % STRIPES);
        &self.0[STRIPE.with(|stripe| *stripe)]
    }

    /// Sums the counters of all stripes.
    fn totals(&self) -> CounterTable {
        let totals = CounterTable::default();
        for stripe in &self.0 {
            for (total, cell) in cells(&totals).zip(cells(stripe)) {
                total.fetch_add(cell.load(Relaxed), Relaxed);
            }
        }
        totals
    }

    pub(crate) fn count(&self, transport: Transport, outcome: Outcome) {
        let (code, rtype) = match outcome {
            Outcome::NoReply => (NO_REPLY, None),
            Outcome::Reply { rcode, rtype } => (rcode, rtype),
        };
        let code_index = RCODES
            .iter()
            .position(|(candidate, _)| *candidate == code)
            .unwrap_or(OTHER_RCODE_INDEX);
        let type_index = match rtype {
            None => NO_TYPE_INDEX,
            Some(rtype) => TYPES
                .iter()
                .position(|(candidate, _)| *candidate == rtype)
                .unwrap_or(OTHER_TYPE_INDEX),
        };
        let transport_index = match transport {
            Transport::Udp => 0,
            Transport::Tcp => 1,
        };
        self.stripe()[transport_index][code_index][type_index].fetch_add(1, Relaxed);
    }
}

#[derive(Debug)]
struct QueriesCollector(Arc<QueryCounters>);

impl Collector for QueriesCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let help = "Packets received, by transport, response code and query type";
        let mut family = encoder.encode_descriptor("flashdns_queries", help, None, MetricType::Counter)?;
        for (transport, by_rcode) in TRANSPORTS.iter().zip(&self.0.totals()) {
            for (rcode_index, by_type) in by_rcode.iter().enumerate() {
                for (type_index, cell) in by_type.iter().enumerate() {
                    let count = cell.load(Relaxed);
                    if count == 0 {
                        continue;
                    }
                    let labels = [
                        ("transport", *transport),
                        ("rcode", rcode_label(rcode_index)),
                        ("type", type_label(type_index)),
                    ];
                    // A temporary `Counter` encodes the value.
                    let counter = Counter::<u64>::default();
                    counter.inc_by(count);
                    counter.encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}

/// All metrics of the process.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    pub(crate) queries: Arc<QueryCounters>,
    /// The zone serial currently served.
    pub serial: Gauge<i64, AtomicI64>,
    /// Names that are served, empty non-terminals included.
    pub names: Gauge<i64, AtomicI64>,
    /// Keys or values in Chainfire that could not be read.
    pub(crate) bad_entries: Counter,
    /// Batches of changes applied.
    pub batches: Counter,
    /// Number of Chainfire watches that are up to date. A healthy server has two: one for records, and one
    /// for the names of VMs.
    pub(crate) feeds: Gauge<i64, AtomicI64>,
    /// Open TCP connections.
    pub(crate) connections: Gauge<i64, AtomicI64>,
    /// DNS-over-TLS sessions established.
    pub(crate) tls_sessions: Counter,
    /// UDP replies that could not be sent.
    pub send_failures: Counter,
    /// Frames received through AF_XDP.
    pub(crate) xdp_frames: Counter,
    /// Rate-limited UDP replies, by action.
    pub(crate) limited: Family<LimitLabels, Counter>,
    /// Denials that an overloaded listener has not sent.
    pub(crate) shed: Counter,
    /// UDP queries with a valid cookie or TSIG signature.
    pub(crate) cookies_good: Counter,
    /// Zone transfer requests, by key and outcome.
    pub transfers: Family<TransferLabels, Counter>,
    /// Messages with an invalid TSIG signature.
    pub(crate) signatures_refused: Counter,
    /// Dynamic updates, by response code.
    pub updates: Family<UpdateLabels, Counter>,
    /// NOTIFY messages sent.
    pub(crate) notify_sent: Counter,
    /// NOTIFY messages that a secondary never answered.
    pub(crate) notify_unanswered: Counter,
    /// NOTIFY messages received.
    pub(crate) notify_received: Counter,
    /// Refreshes of secondary zones, by outcome.
    pub(crate) refreshes: Family<RefreshLabels, Counter>,
    /// Forwarded queries, by outcome.
    pub(crate) forwarded: Family<ForwardLabels, Counter>,
    /// Messages dropped because the dnstap receiver was too slow.
    pub dnstap_dropped: Counter,
    /// DNSSEC signatures generated.
    pub(crate) signatures_made: Counter,
    /// DNSSEC signatures served from the cache.
    pub(crate) signatures_found: Counter,
    /// Names that are waiting to be signed.
    pub(crate) signing_backlog: Gauge<i64, AtomicI64>,
    /// Queries that got no signed response, because too many of their zone were waiting.
    pub(crate) signing_overloads: Counter,
    /// Signed zones whose keys are unusable; 0 when healthy.
    pub(crate) unsignable: Gauge<i64, AtomicI64>,
}

/// The action taken for a rate-limited reply: `slip` (sent truncated) or `drop`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct LimitLabels {
    pub(crate) outcome: &'static str,
}

/// The outcome of a secondary zone refresh: `whole` (full transfer), `changes` (incremental transfer),
/// `current` (already up to date) or `failed`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RefreshLabels {
    pub(crate) outcome: &'static str,
}

/// The outcome of a forwarded query: `cached`, `answered`, `failed` or `dropped`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ForwardLabels {
    pub(crate) outcome: &'static str,
}

/// The response code of a dynamic update.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct UpdateLabels {
    pub(crate) rcode: &'static str,
}

/// The TSIG key and the outcome of a transfer request: `whole`, `changes`, `current` or `refused`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TransferLabels {
    /// Name of the TSIG key; empty if the request was unsigned.
    pub key: String,
    pub(crate) outcome: &'static str,
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(QueriesCollector(self.queries.clone())));
        registry.register("flashdns_serial", "Current zone serial", self.serial.clone());
        registry.register("flashdns_names", "Number of names served", self.names.clone());
        registry.register(
            "flashdns_xdp_frames",
            "Frames received through AF_XDP",
            self.xdp_frames.clone(),
        );
        registry.register(
            "flashdns_bad_entries",
            "Keys or values in Chainfire that could not be read",
            self.bad_entries.clone(),
        );
        registry.register(
            "flashdns_batches",
            "Batches of changes applied",
            self.batches.clone(),
        );
        registry.register(
            "flashdns_feeds",
            "Watches on Chainfire that are up to date",
            self.feeds.clone(),
        );
        registry.register(
            "flashdns_tcp_connections",
            "Open TCP connections",
            self.connections.clone(),
        );
        registry.register(
            "flashdns_tls_sessions",
            "DNS-over-TLS sessions established",
            self.tls_sessions.clone(),
        );
        registry.register(
            "flashdns_send_failures",
            "UDP responses that could not be sent",
            self.send_failures.clone(),
        );
        registry.register(
            "flashdns_limited",
            "Rate-limited UDP responses, by action",
            self.limited.clone(),
        );
        registry.register(
            "flashdns_shed",
            "Denials of a flooded zone that were not sent, because the socket was overloaded",
            self.shed.clone(),
        );
        registry.register(
            "flashdns_cookies_good",
            "UDP queries with a valid cookie or signature",
            self.cookies_good.clone(),
        );
        registry.register(
            "flashdns_transfers",
            "Zone transfer requests, by outcome",
            self.transfers.clone(),
        );
        registry.register(
            "flashdns_signatures_refused",
            "Messages with an invalid TSIG signature",
            self.signatures_refused.clone(),
        );
        registry.register(
            "flashdns_updates",
            "Updates by response code",
            self.updates.clone(),
        );
        registry.register(
            "flashdns_notify_sent",
            "NOTIFY messages sent to secondaries",
            self.notify_sent.clone(),
        );
        registry.register(
            "flashdns_notify_unanswered",
            "NOTIFY messages that a secondary did not answer",
            self.notify_unanswered.clone(),
        );
        registry.register(
            "flashdns_notify_received",
            "NOTIFY messages received",
            self.notify_received.clone(),
        );
        registry.register(
            "flashdns_refreshes",
            "Secondary zone refreshes, by outcome",
            self.refreshes.clone(),
        );
        registry.register(
            "flashdns_forwarded",
            "Forwarded queries, by outcome",
            self.forwarded.clone(),
        );
        registry.register(
            "flashdns_dnstap_dropped",
            "dnstap messages dropped because the receiver was too slow",
            self.dnstap_dropped.clone(),
        );
        registry.register(
            "flashdns_signatures_made",
            "DNSSEC signatures generated",
            self.signatures_made.clone(),
        );
        registry.register(
            "flashdns_signatures_found",
            "DNSSEC signatures served from the cache",
            self.signatures_found.clone(),
        );
        registry.register(
            "flashdns_signing_backlog",
            "Names whose signatures are not made yet",
            self.signing_backlog.clone(),
        );
        registry.register(
            "flashdns_signing_overloads",
            "Queries that were truncated or failed because too many were waiting for a signature",
            self.signing_overloads.clone(),
        );
        registry.register(
            "flashdns_unsignable_zones",
            "Signed zones whose keys are unusable",
            self.unsignable.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_counts_are_exported() {
        let metrics = Metrics::default();
        let reply = |rcode, rtype| Outcome::Reply { rcode, rtype };
        metrics.queries.count(Transport::Udp, reply(0, Some(Rtype::A)));
        metrics.queries.count(Transport::Udp, reply(0, Some(Rtype::A)));
        metrics
            .queries
            .count(Transport::Tcp, reply(3, Some(Rtype(65280))));
        metrics.queries.count(Transport::Udp, reply(1, None));
        metrics.queries.count(Transport::Udp, Outcome::NoReply);
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "flashdns_queries_total{transport=\"udp\",rcode=\"NOERROR\",type=\"A\"} 2",
            "flashdns_queries_total{transport=\"tcp\",rcode=\"NXDOMAIN\",type=\"other\"} 1",
            "flashdns_queries_total{transport=\"udp\",rcode=\"FORMERR\",type=\"none\"} 1",
            "flashdns_queries_total{transport=\"udp\",rcode=\"silence\",type=\"none\"} 1",
        ] {
            assert!(
                text.lines().any(|exported| exported == line),
                "no `{line}` in\n{text}"
            );
        }
    }
}
