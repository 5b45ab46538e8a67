//! The differential fuzzer's side of both servers, etcd and Chainfire: starting etcd, a client that works
//! with either, and the random key-value and lease requests ([`Step`]) that are sent through it.

use std::{
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use chainfire_client::wire::etcdserverpb::{
    self as pb, kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    request_op::Request as OpRequest, response_op::Response as OpResponse,
};
use tonic::{
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};

use super::{
    common::free_ports,
    random::{MAX_TXN_DEPTH, Random},
};

/// An etcd process, which is killed on drop.
pub struct Etcd(Child);

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the etcd program to run: normally the installed one. With `--full`, builds the release that is
/// pinned in tests/compat/etcd, which takes minutes the first time.
fn default_etcd() -> String {
    if !test_env::is_full() {
        return "etcd".to_owned();
    }
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/compat/etcd");
    // With `-n`, `go tool` builds the program and prints its path instead of running it.
    let build_output = Command::new("go")
        .args(["tool", "-n", "server"])
        .current_dir(module)
        .output()
        .unwrap();
    assert!(
        build_output.status.success(),
        "{}",
        String::from_utf8_lossy(&build_output.stderr)
    );
    String::from_utf8(build_output.stdout).unwrap().trim().to_owned()
}

/// Starts the etcd in `CHAINFIRE_FUZZ_ETCD`, or else the default one, and returns it with its client URL.
/// Returns `None` if it cannot be started.
pub fn start_etcd(dir: &Path) -> Option<(Etcd, String)> {
    let ports = free_ports(2);
    let client = format!("http://127.0.0.1:{}", ports[0]);
    let peer = format!("http://127.0.0.1:{}", ports[1]);
    let program = std::env::var("CHAINFIRE_FUZZ_ETCD").unwrap_or_else(|_| default_etcd());
    let child = Command::new(program)
        .args(["--data-dir", dir.to_str().unwrap()])
        .args(["--name", "one", "--log-level", "error"])
        .args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ])
        .args([
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
        ])
        .args(["--initial-cluster", &format!("one={peer}")])
        .args(["--bcrypt-cost", "4"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    Some((Etcd(child), client))
}

/// The auth token, if any, that is attached to a server's requests. Clones share the token.
#[derive(Debug, Clone, Default)]
pub struct Token(Arc<Mutex<Option<AsciiMetadataValue>>>);

impl Token {
    pub fn new(text: &str) -> Token {
        Token(Arc::new(Mutex::new(Some(text.parse().unwrap()))))
    }

    /// Replaces this token, in all of its clones, with the value of `other`.
    pub fn copy_from(&self, other: &Token) {
        let other = other.0.lock().unwrap().clone();
        *self.0.lock().unwrap() = other;
    }
}

impl Interceptor for Token {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        if let Some(token) = &*self.0.lock().unwrap() {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

type Stub = InterceptedService<Channel, Token>;

/// The gRPC clients for one server.
pub struct Server {
    pub channel: Channel,
    pub token: Token,
    kv: KvClient<Stub>,
    lease: LeaseClient<Stub>,
}

impl Server {
    pub fn new(url: &str) -> Server {
        let channel = Endpoint::from_shared(url.to_owned())
            .unwrap()
            .timeout(Duration::from_secs(20))
            .connect_lazy();
        let token = Token::default();
        Server {
            kv: KvClient::with_interceptor(channel.clone(), token.clone())
                .max_decoding_message_size(usize::MAX),
            lease: LeaseClient::with_interceptor(channel.clone(), token.clone()),
            channel,
            token,
        }
    }

    /// Returns the server's version, or `None` if it is not serving reads yet.
    pub async fn version(&self) -> Option<String> {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let status = maintenance.status(pb::StatusRequest {}).await.ok()?;
        let range = pb::RangeRequest {
            key: "ready".into(),
            ..Default::default()
        };
        self.kv.clone().range(range).await.ok()?;
        Some(status.into_inner().version)
    }
}

/// One request.
#[derive(Debug, Clone)]
pub enum Step {
    Range(pb::RangeRequest),
    /// A range that is read through `RangeStream`.
    Stream(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    KeepAlive(pb::LeaseKeepAliveRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
    Watch(pb::WatchCreateRequest),
    /// Cancels the watcher with this id.
    Unwatch(i64),
}

/// The response to a [`Step`], without the fields that differ between servers.
#[derive(Debug, PartialEq, Clone)]
pub enum StepResponse {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    Grant(pb::LeaseGrantResponse),
    Revoke(pb::LeaseRevokeResponse),
    KeepAlive(pb::LeaseKeepAliveResponse),
    TimeToLive(pb::LeaseTimeToLiveResponse),
    Leases(pb::LeaseLeasesResponse),
    Refused(tonic::Code, String),
}

impl StepResponse {
    /// The revision in the response's header, for the kinds of response that are used to track it.
    pub fn revision(&self) -> Option<i64> {
        let header = match self {
            StepResponse::Range(reply) => &reply.header,
            StepResponse::Put(reply) => &reply.header,
            StepResponse::Delete(reply) => &reply.header,
            StepResponse::Txn(reply) => &reply.header,
            StepResponse::Compact(reply) => &reply.header,
            StepResponse::Revoke(reply) => &reply.header,
            StepResponse::Grant(_)
            | StepResponse::KeepAlive(_)
            | StepResponse::TimeToLive(_)
            | StepResponse::Leases(_)
            | StepResponse::Refused(..) => return None,
        };
        header.as_ref().map(|header| header.revision)
    }

    pub fn is_refusal(&self) -> bool {
        matches!(self, StepResponse::Refused(..))
    }
}

/// Clears the header fields that differ between servers.
pub fn normalize_header(header: &mut Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        header.cluster_id = 0;
        header.member_id = 0;
        header.raft_term = 0;
    }
}

fn normalize_txn_headers(reply: &mut pb::TxnResponse) {
    normalize_header(&mut reply.header);
    for op in &mut reply.responses {
        match op.response.as_mut().unwrap() {
            OpResponse::ResponseRange(reply) => normalize_header(&mut reply.header),
            OpResponse::ResponsePut(reply) => normalize_header(&mut reply.header),
            OpResponse::ResponseDeleteRange(reply) => normalize_header(&mut reply.header),
            OpResponse::ResponseTxn(reply) => normalize_txn_headers(reply),
        }
    }
}

impl Step {
    /// Generates a random step. `newest` is the store's current revision, and `next_watch_id` is the lowest
    /// unused watcher id. `has_range_stream` says whether the etcd under comparison supports `RangeStream`.
    pub fn random(random: &mut Random, newest: i64, next_watch_id: i64, has_range_stream: bool) -> Step {
        // The width of each arm's range is the weight of that kind of step.
        match random.below(400) {
            0..=99 if has_range_stream && random.one_in(4) => Step::Stream(random.range(newest)),
            0..=99 => Step::Range(random.range(newest)),
            100..=199 => Step::Put(random.put()),
            200..=239 => Step::Delete(random.delete()),
            240..=339 => Step::Txn(random.txn(newest, 0)),
            340..=347 => Step::Compact(pb::CompactionRequest {
                revision: (newest - random.signed_below(12)).max(0),
                physical: true,
            }),
            348..=363 => {
                let ttl = if random.one_in(10) {
                    // One second more than the maximum TTL.
                    9_000_000_001
                } else {
                    // Too long to expire during the test.
                    50_000 + random.signed_below(100)
                };
                Step::Grant(pb::LeaseGrantRequest {
                    ttl,
                    id: random.lease_id(),
                })
            }
            364..=373 => Step::Revoke(pb::LeaseRevokeRequest {
                id: random.lease_id(),
            }),
            374..=379 => Step::KeepAlive(pb::LeaseKeepAliveRequest {
                id: random.lease_id(),
            }),
            380..=388 => Step::TimeToLive(pb::LeaseTimeToLiveRequest {
                id: random.lease_id(),
                keys: random.one_in(2),
            }),
            389..=395 => Step::Leases,
            396 | 397 => Step::Watch(random.watcher(newest, next_watch_id)),
            398 => Step::Unwatch(1 + random.signed_below(next_watch_id.max(1).cast_unsigned())),
            // A range with a negative limit.
            _ => Step::Range(pb::RangeRequest {
                limit: -1,
                ..random.range(newest)
            }),
        }
    }

    /// Generates a key or lease request for the authorization fuzzer, avoiding the known differences:
    ///
    /// - An anonymous caller only accesses keys. etcd lets anyone compact and grant leases, but Chainfire
    ///   requires a user.
    /// - Transactions are not nested, attach no keys to leases, and do not request `prev_kv` in puts, because
    ///   etcd 3.4 does not check the caller's permissions for these.
    pub fn random_for_auth(random: &mut Random, newest: i64, is_user: bool) -> Step {
        let next_watch_id = 1;
        let has_range_stream = false;
        // Draw until the step is of a usable kind.
        loop {
            match Step::random(random, newest, next_watch_id, has_range_stream) {
                Step::Watch(_) | Step::Unwatch(_) => {}
                Step::Txn(_) => {
                    // Starting at the maximum depth rules out nesting.
                    let mut txn = random.txn(newest, MAX_TXN_DEPTH);
                    for op in txn.success.iter_mut().chain(&mut txn.failure) {
                        if let Some(OpRequest::RequestPut(put)) = &mut op.request {
                            put.lease = 0;
                            put.prev_kv = false;
                        }
                    }
                    return Step::Txn(txn);
                }
                step @ (Step::Range(_) | Step::Put(_) | Step::Delete(_)) => return step,
                // What remains are compactions and lease requests, which only a user may send.
                step if is_user => return step,
                _ => {}
            }
        }
    }

    /// Sends the request. Watch steps are handled by `watching.rs`, and must not be passed here.
    pub async fn run(self, server: &mut Server) -> StepResponse {
        let refused =
            |status: tonic::Status| StepResponse::Refused(status.code(), status.message().to_owned());
        // Calls `$method` of the client `$stub`, and wraps the normalized reply in the variant `$kind`.
        macro_rules! call {
            ($kind:ident, $stub:ident, $method:ident, $message:expr) => {
                server.$stub.$method($message).await.map(|reply| {
                    let mut reply = reply.into_inner();
                    normalize_header(&mut reply.header);
                    StepResponse::$kind(reply)
                })
            };
        }
        let result = match self {
            Step::Range(message) => call!(Range, kv, range, message),
            Step::Put(message) => call!(Put, kv, put, message),
            Step::Delete(message) => call!(Delete, kv, delete_range, message),
            Step::Compact(message) => call!(Compact, kv, compact, message),
            Step::Grant(message) => call!(Grant, lease, lease_grant, message),
            Step::Revoke(message) => call!(Revoke, lease, lease_revoke, message),
            Step::Stream(message) => read_range_stream(server, message).await.map(StepResponse::Range),
            Step::Txn(message) => server.kv.txn(message).await.map(|reply| {
                let mut reply = reply.into_inner();
                normalize_txn_headers(&mut reply);
                StepResponse::Txn(reply)
            }),
            Step::KeepAlive(message) => keep_alive(server, message).await.map(StepResponse::KeepAlive),
            Step::TimeToLive(message) => server.lease.lease_time_to_live(message).await.map(|reply| {
                let mut reply = reply.into_inner();
                normalize_header(&mut reply.header);
                // Compare only the sign of the TTL, because time passes between the two calls. etcd returns
                // the keys unordered.
                reply.ttl = reply.ttl.signum();
                reply.keys.sort();
                StepResponse::TimeToLive(reply)
            }),
            Step::Leases => server
                .lease
                .lease_leases(pb::LeaseLeasesRequest {})
                .await
                .map(|reply| {
                    let mut reply = reply.into_inner();
                    normalize_header(&mut reply.header);
                    reply.leases.sort_by_key(|lease| lease.id);
                    StepResponse::Leases(reply)
                }),
            Step::Watch(_) | Step::Unwatch(_) => unreachable!("watchers have their own stream"),
        };
        result.unwrap_or_else(refused)
    }
}

/// Reads a streamed range and merges its chunks, because chunk boundaries may differ between servers.
async fn read_range_stream(
    server: &mut Server,
    message: pb::RangeRequest,
) -> Result<pb::RangeResponse, tonic::Status> {
    let mut chunks = server.kv.range_stream(message).await?.into_inner();
    let mut merged = pb::RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.unwrap();
        assert!(merged.header.is_none(), "a chunk follows the final chunk");
        merged.kvs.extend(chunk.kvs);
        merged.header = chunk.header;
        merged.more = chunk.more;
        merged.count = chunk.count;
    }
    normalize_header(&mut merged.header);
    Ok(merged)
}

async fn keep_alive(
    server: &mut Server,
    message: pb::LeaseKeepAliveRequest,
) -> Result<pb::LeaseKeepAliveResponse, tonic::Status> {
    let requests = tokio_stream::once(message);
    let mut replies = server.lease.lease_keep_alive(requests).await?.into_inner();
    let mut reply = replies.message().await?.expect("a response");
    normalize_header(&mut reply.header);
    Ok(reply)
}
