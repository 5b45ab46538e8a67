//! Counts gRPC calls by method and status, under the metric names that dashboards and alerts for etcd expect.
//!
//! The counters of all methods are created once, from the protobuf descriptors. A call then costs one lookup
//! and a few atomic additions.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use hearth_service::server::{MESSAGE_PREFIX_BYTES, UnaryReply};
use http::HeaderMap;
use http_body_util::BodyExt;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        MetricType,
        counter::{ConstCounter, Counter},
        histogram::Histogram,
    },
};
use prost_reflect::{DescriptorError, DescriptorPool, MethodDescriptor};
use tonic::{Code, Status};

/// The `grpc_code` label values, indexed by status code.
const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Prometheus's default buckets in seconds, which etcd also uses.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The labels and counters of one gRPC method.
#[derive(Debug)]
struct MethodMetrics {
    service: String,
    name: String,
    /// The `grpc_type` label, such as `unary`.
    kind: &'static str,
    started: AtomicU64,
    /// The number of completed calls, indexed by status code.
    handled: [AtomicU64; CODE_NAMES.len()],
    seconds: Histogram,
}

/// Metrics of all gRPC methods. Clones share the counters.
#[derive(Clone, Debug)]
pub(crate) struct CallMetrics {
    /// Keyed by the method's URL path.
    methods: Arc<HashMap<String, Arc<MethodMetrics>>>,
    received_bytes: Counter,
    sent_bytes: Counter,
}

fn grpc_type_label(method: &MethodDescriptor) -> &'static str {
    match (method.is_client_streaming(), method.is_server_streaming()) {
        (false, false) => "unary",
        (true, false) => "client_stream",
        (false, true) => "server_stream",
        (true, true) => "bidi_stream",
    }
}

impl CallMetrics {
    /// Creates zeroed counters for every method of etcd's API.
    pub(crate) fn new() -> Result<CallMetrics, DescriptorError> {
        let pool = DescriptorPool::decode(chainfire_client::wire::DESCRIPTORS)?;
        let mut table = HashMap::new();
        for service in pool.services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                let method = MethodMetrics {
                    service: service.full_name().to_owned(),
                    name: method.name().to_owned(),
                    kind: grpc_type_label(&method),
                    started: AtomicU64::new(0),
                    handled: Default::default(),
                    seconds: Histogram::new(BUCKETS),
                };
                table.insert(path, Arc::new(method));
            }
        }
        Ok(CallMetrics {
            methods: Arc::new(table),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
        })
    }

    /// Counts a call as started. Returns `None` if `path` is not a method of etcd's API.
    pub(super) fn start(&self, path: &str) -> Option<TrackedCall> {
        let method = self.methods.get(path)?;
        method.started.fetch_add(1, Ordering::Relaxed);
        Some(TrackedCall {
            metrics: self.clone(),
            method: method.clone(),
            started_at: Instant::now(),
            has_ended: false,
        })
    }
}

/// A call in progress. If it is dropped before its status is recorded, it counts as cancelled.
pub(super) struct TrackedCall {
    metrics: CallMetrics,
    method: Arc<MethodMetrics>,
    started_at: Instant,
    has_ended: bool,
}

impl TrackedCall {
    fn end(&mut self, code: Code) {
        // Only the first status counts, because dropping the call always reports a cancellation.
        if self.has_ended {
            return;
        }
        self.has_ended = true;
        let method = &self.method;
        method.seconds.observe(self.started_at.elapsed().as_secs_f64());
        if let Some(count) = method.handled.get(code as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records the result and the bytes of a unary call that was served directly. Such a call bypasses the
    /// router, so the [`count`] middleware does not see it. `request_bytes` is the size of the request.
    pub(super) fn end_unary(mut self, request_bytes: usize, reply: &Result<UnaryReply, Status>) {
        let response_bytes = reply.as_ref().map_or(0, UnaryReply::wire_len);
        self.metrics
            .received_bytes
            .inc_by((MESSAGE_PREFIX_BYTES + request_bytes) as u64);
        self.metrics.sent_bytes.inc_by(response_bytes as u64);
        match reply {
            Ok(_) => self.end(Code::Ok),
            Err(status) => self.end(status.code()),
        }
    }

    /// Records the call's result if these headers or trailers contain a gRPC status.
    fn end_from_headers(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            self.end(Code::from_bytes(code.as_bytes()));
        }
    }
}

impl Drop for TrackedCall {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// Middleware that records each call's status, duration and message bytes.
pub(crate) async fn count(State(metrics): State<CallMetrics>, request: Request, next: Next) -> Response {
    let Some(mut call) = metrics.start(request.uri().path()) else {
        return next.run(request).await;
    };

    // Count the request's bytes as the service reads them.
    let received_bytes = metrics.received_bytes;
    let request = request.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                received_bytes.inc_by(data.len() as u64);
            }
            frame
        }))
    });
    let response = next.run(request).await;

    // A call that fails at once has its status in the headers. Any other call has it in the trailers, so the
    // response body takes over `call` and records the status when the trailers pass.
    call.end_from_headers(response.headers());
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                call.metrics.sent_bytes.inc_by(data.len() as u64);
            }
            if let Some(trailers) = frame.trailers_ref() {
                call.end_from_headers(trailers);
            }
            frame
        }))
    })
}

/// The name and value of a metric label.
type Label<'a> = (&'static str, &'a str);

impl Collector for CallMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut methods: Vec<&MethodMetrics> = self.methods.values().map(Arc::as_ref).collect();
        methods.sort_by_key(|method| (&method.service, &method.name));
        encode_started(&mut encoder, &methods)?;
        encode_handled(&mut encoder, &methods)?;
        encode_durations(&mut encoder, &methods)?;
        for (name, help, bytes) in [
            (
                "etcd_network_client_grpc_received_bytes",
                "Bytes of gRPC messages from clients",
                &self.received_bytes,
            ),
            (
                "etcd_network_client_grpc_sent_bytes",
                "Bytes of gRPC messages to clients",
                &self.sent_bytes,
            ),
        ] {
            let metric_encoder = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            bytes.encode(metric_encoder)?;
        }
        Ok(())
    }
}

fn encode_started(encoder: &mut DescriptorEncoder<'_>, methods: &[&MethodMetrics]) -> fmt::Result {
    // Export every counter even at zero, because `rate()` needs an initial sample.
    let mut started = encoder.encode_descriptor(
        "grpc_server_started",
        "gRPC calls started",
        None,
        MetricType::Counter,
    )?;
    for method in methods {
        let labels = method_labels(method);
        let count = ConstCounter::new(method.started.load(Ordering::Relaxed));
        count.encode(started.encode_family(&labels)?)?;
    }
    Ok(())
}

fn encode_handled(encoder: &mut DescriptorEncoder<'_>, methods: &[&MethodMetrics]) -> fmt::Result {
    let mut handled = encoder.encode_descriptor(
        "grpc_server_handled",
        "gRPC calls completed, by status code",
        None,
        MetricType::Counter,
    )?;
    for method in methods {
        for (code, count) in CODE_NAMES.iter().zip(&method.handled) {
            let count = ConstCounter::new(count.load(Ordering::Relaxed));
            count.encode(handled.encode_family(&labels_with_code(method, code))?)?;
        }
    }
    Ok(())
}

/// Encodes the histogram of each method that has been called.
fn encode_durations(encoder: &mut DescriptorEncoder<'_>, methods: &[&MethodMetrics]) -> fmt::Result {
    let mut seconds = encoder.encode_descriptor(
        "grpc_server_handling_seconds",
        "Duration of gRPC calls",
        None,
        MetricType::Histogram,
    )?;
    for method in methods
        .iter()
        .filter(|method| method.started.load(Ordering::Relaxed) > 0)
    {
        method
            .seconds
            .encode(seconds.encode_family(&method_labels(method))?)?;
    }
    Ok(())
}

fn labels_with_code<'a>(method: &'a MethodMetrics, code: &'a str) -> [Label<'a>; 4] {
    let [name, service, kind] = method_labels(method);
    [("grpc_code", code), name, service, kind]
}

fn method_labels(method: &MethodMetrics) -> [Label<'_>; 3] {
    [
        ("grpc_method", &method.name),
        ("grpc_service", &method.service),
        ("grpc_type", method.kind),
    ]
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    fn encode_metrics(metrics: &CallMetrics) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(metrics.clone()));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn calls_are_counted_by_status() {
        let metrics = CallMetrics::new().unwrap();
        assert!(metrics.start("/etcdserverpb.KV/Nothing").is_none());
        let put = "/etcdserverpb.KV/Put";
        let status_headers =
            |code: &str| HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())]);
        let ok = status_headers("0");
        let unavailable = status_headers("14");

        // One put succeeds. Its headers have no status, and its trailers do.
        let mut successful_call = metrics.start(put).unwrap();
        successful_call.end_from_headers(&HeaderMap::new());
        successful_call.end_from_headers(&ok);
        drop(successful_call);
        // A second put fails, and a watch is dropped without a status.
        metrics.start(put).unwrap().end_from_headers(&unavailable);
        drop(metrics.start("/etcdserverpb.Watch/Watch").unwrap());

        let text = encode_metrics(&metrics);
        let line = |start: &str| {
            text.lines()
                .find(|line| line.starts_with(start))
                .unwrap()
                .to_owned()
        };
        let handled_line = |code: &str, method: &str, service: &str, kind: &str| {
            let labels = format!(
                "grpc_code=\"{code}\",grpc_method=\"{method}\",grpc_service=\"etcdserverpb.{service}\",grpc_type=\"{kind}\""
            );
            line(&format!("grpc_server_handled_total{{{labels}}}"))
        };
        assert!(handled_line("OK", "Put", "KV", "unary").ends_with(" 1"));
        assert!(handled_line("Unavailable", "Put", "KV", "unary").ends_with(" 1"));
        assert!(handled_line("Canceled", "Watch", "Watch", "bidi_stream").ends_with(" 1"));
        assert!(handled_line("OK", "Range", "KV", "unary").ends_with(" 0"));
        let started_metric = "grpc_server_started_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}";
        assert!(line(started_metric).ends_with(" 2"));
    }
}
