//! Tests of locks, elections, streamed ranges, the JSON gateway and the health probes. If etcd is installed,
//! the gateway's responses are compared with etcd's byte by byte.

use std::{
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::common::{Cluster, WAIT_TIMEOUT, eventually, free_ports};
use bytes::Bytes;
use chainfire_client::wire::{
    etcdserverpb::{self as pb, kv_client::KvClient, lease_client::LeaseClient},
    v3electionpb::{self as epb, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use tokio::time::timeout;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

/// Value of a request's `lease` field that names no lease.
const NO_LEASE: i64 = 0;

fn channel(address: &str) -> Channel {
    Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy()
}

/// Grants a lease that outlasts the test, and returns the ID that the server chose.
async fn grant_lease(channel: &Channel) -> i64 {
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    let granted = LeaseClient::new(channel.clone()).lease_grant(grant).await;
    granted.unwrap().into_inner().id
}

/// Returns the revision of the write.
async fn put(channel: &Channel, key: impl Into<Bytes>, value: impl Into<Bytes>) -> i64 {
    let put = pb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    };
    let reply = KvClient::new(channel.clone())
        .put(put)
        .await
        .unwrap()
        .into_inner();
    reply.header.unwrap().revision
}

async fn count_keys(channel: &Channel, prefix: &'static str) -> usize {
    let mut range_end = prefix.as_bytes().to_vec();
    *range_end.last_mut().unwrap() += 1;
    let range = pb::RangeRequest {
        key: Bytes::from_static(prefix.as_bytes()),
        range_end: range_end.into(),
        count_only: true,
        ..Default::default()
    };
    let reply = KvClient::new(channel.clone())
        .range(range)
        .await
        .unwrap()
        .into_inner();
    usize::try_from(reply.count).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_granted_in_order_and_cancelled_waiters_are_removed() {
    let cluster = Cluster::start(1).await;
    let channel = channel(&cluster.members[0].client);
    let mut locks = LockClient::new(channel.clone());
    let request = |lease| LockRequest {
        name: "mutex".into(),
        lease,
    };
    let first_lease = grant_lease(&channel).await;
    let second_lease = grant_lease(&channel).await;
    let held = locks.lock(request(first_lease)).await.unwrap().into_inner();
    assert_eq!(held.key, format!("mutex/{first_lease:x}"));
    // Locking again with the same lease returns the same key immediately.
    let relocked = timeout(WAIT_TIMEOUT, locks.lock(request(first_lease)))
        .await
        .unwrap()
        .unwrap()
        .into_inner();
    assert_eq!(relocked.key, held.key);

    // A waiter that cancels its call must not leave its key behind.
    let waiting = timeout(Duration::from_millis(500), locks.lock(request(second_lease))).await;
    assert!(waiting.is_err(), "the second lease must wait for the lock");
    eventually("the candidate is withdrawn", async || {
        count_keys(&channel, "mutex/").await == 1
    })
    .await;

    // Unlocking passes the lock to the waiter. The revision in a lock response is its fencing token.
    let mut waiter = locks.clone();
    let waiting = async { waiter.lock(request(second_lease)).await.unwrap().into_inner() };
    let release = async {
        eventually("the second lease is waiting", async || {
            count_keys(&channel, "mutex/").await == 2
        })
        .await;
        let unlock = UnlockRequest {
            key: held.key.clone(),
        };
        LockClient::new(channel.clone()).unlock(unlock).await.unwrap()
    };
    let (acquired, released) = timeout(WAIT_TIMEOUT, async { tokio::join!(waiting, release) })
        .await
        .unwrap();
    let revision = |header: Option<pb::ResponseHeader>| header.unwrap().revision;
    let second_token = revision(acquired.header);
    let first_token = revision(held.header);
    assert!(
        second_token > first_token,
        "the fencing token grows: {first_token}, {second_token}"
    );
    assert!(second_token >= revision(released.into_inner().header));

    let unknown_lease_id = 12345;
    let unknown_lease = locks.lock(request(unknown_lease_id)).await.unwrap_err();
    assert_eq!(unknown_lease.code(), Code::Unknown);
    assert_eq!(unknown_lease.message(), "etcdserver: requested lease not found");
    check_lock_without_a_lease(&mut locks).await;
}

/// If the request names no lease, the server creates one.
async fn check_lock_without_a_lease(locks: &mut LockClient<Channel>) {
    let session = LockRequest {
        name: "session".into(),
        lease: NO_LEASE,
    };
    let held = locks.lock(session).await.unwrap().into_inner();
    assert!(held.key.starts_with(b"session/"));
}

/// Keys under `/aegis/` are reserved for Hearth's Aegis service, and this client has no certificate.
#[tokio::test(flavor = "multi_thread")]
async fn locks_and_gateway_use_the_callers_permissions() {
    let cluster = Cluster::start(1).await;
    let channel = channel(&cluster.members[0].client);
    let mut locks = LockClient::new(channel.clone());
    let reserved = LockRequest {
        name: "/aegis/mutex".into(),
        lease: NO_LEASE,
    };
    let error = locks.lock(reserved).await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: permission denied");
    let unlock = UnlockRequest {
        key: "/aegis/x".into(),
    };
    let error = locks.unlock(unlock).await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: permission denied");
    let key = "L2FlZ2lzL3g="; // /aegis/x
    let HttpResponse { status, body } = curl(
        &cluster.members[0].client,
        "/v3/kv/put",
        &format!("{{\"key\":\"{key}\"}}"),
    );
    assert_eq!(status, 403, "{body}");
}

/// All election requests in this file are for the election `e`, whose candidates have keys under `e/`.
fn campaign(lease: i64, value: &'static str) -> epb::CampaignRequest {
    epb::CampaignRequest {
        name: "e".into(),
        lease,
        value: value.into(),
    }
}

fn proclaim(leader: &epb::LeaderKey, value: &'static str) -> epb::ProclaimRequest {
    epb::ProclaimRequest {
        leader: Some(leader.clone()),
        value: value.into(),
    }
}

async fn leader_value(elections: &mut ElectionClient<Channel>) -> Result<Bytes, Status> {
    let request = epb::LeaderRequest { name: "e".into() };
    let reply = elections.leader(request).await?.into_inner();
    Ok(reply.kv.unwrap().value)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_has_one_leader_after_another() {
    let cluster = Cluster::start(3).await;
    let channel = channel(&cluster.members[1].client);
    let mut elections = ElectionClient::new(channel.clone());
    let no_leader = leader_value(&mut elections).await.unwrap_err();
    assert_eq!(no_leader.code(), Code::Unknown);
    assert_eq!(no_leader.message(), "election: no leader");

    let first_lease = grant_lease(&channel).await;
    let second_lease = grant_lease(&channel).await;
    let observe = epb::LeaderRequest { name: "e".into() };
    let mut observer = elections.clone();
    let start_observing = async { observer.observe(observe).await.unwrap().into_inner() };
    let first_campaign = async {
        elections
            .clone()
            .campaign(campaign(first_lease, "1"))
            .await
            .unwrap()
            .into_inner()
    };
    // The observer is notified of the leader whether it starts before or after the campaign.
    let (mut observations, won) = timeout(WAIT_TIMEOUT, async {
        tokio::join!(start_observing, first_campaign)
    })
    .await
    .unwrap();
    let mut next_observed_value = async || {
        let reply = timeout(WAIT_TIMEOUT, observations.message())
            .await
            .expect("a leader")
            .unwrap();
        reply.unwrap().kv.unwrap().value
    };
    assert_eq!(next_observed_value().await, "1");
    let leader_key = won.leader.unwrap();
    assert_eq!(leader_key.rev, won.header.unwrap().revision);
    // The leader changes its value by campaigning again, or by proclaiming.
    elections.campaign(campaign(first_lease, "1b")).await.unwrap();
    assert_eq!(next_observed_value().await, "1b");
    elections.proclaim(proclaim(&leader_key, "1c")).await.unwrap();
    assert_eq!(next_observed_value().await, "1c");

    // When the leader resigns, the waiting candidate takes over.
    let successor = resign_while_a_candidate_waits(&elections, &channel, &leader_key, second_lease).await;
    assert_eq!(next_observed_value().await, "2");
    assert!(
        successor.leader.unwrap().rev > leader_key.rev,
        "the fencing token grows"
    );
    assert_eq!(leader_value(&mut elections).await.unwrap(), "2");
    check_stale_and_missing_leader_keys(&mut elections, &leader_key).await;
}

/// Returns the response to the candidate, which campaigns with `second_lease` and the value `2`.
async fn resign_while_a_candidate_waits(
    elections: &ElectionClient<Channel>,
    channel: &Channel,
    leader_key: &epb::LeaderKey,
    second_lease: i64,
) -> epb::CampaignResponse {
    let mut second = elections.clone();
    let waiting = async {
        second
            .campaign(campaign(second_lease, "2"))
            .await
            .unwrap()
            .into_inner()
    };
    let resign = async {
        eventually("the second candidate is waiting", async || {
            count_keys(channel, "e/").await == 2
        })
        .await;
        let resign = epb::ResignRequest {
            leader: Some(leader_key.clone()),
        };
        elections.clone().resign(resign).await.unwrap();
    };
    let (won, ()) = timeout(WAIT_TIMEOUT, async { tokio::join!(waiting, resign) })
        .await
        .unwrap();
    won
}

/// `leader_key` must belong to a leader that has resigned.
async fn check_stale_and_missing_leader_keys(
    elections: &mut ElectionClient<Channel>,
    leader_key: &epb::LeaderKey,
) {
    let stale_proclaim = elections
        .proclaim(proclaim(leader_key, "late"))
        .await
        .unwrap_err();
    assert_eq!(stale_proclaim.code(), Code::Unknown);
    assert_eq!(stale_proclaim.message(), "election: not leader");
    let empty = elections
        .resign(epb::ResignRequest { leader: None })
        .await
        .unwrap_err();
    assert_eq!(empty.message(), "\"leader\" field must be provided");
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_range_equals_unary_range() {
    const PAIRS: i64 = 60;
    let cluster = Cluster::start(1).await;
    let channel = channel(&cluster.members[0].client);
    // Write 6 MB, so that a stream needs several chunks.
    let value = Bytes::from(vec![b'v'; 100_000]);
    let mut last_revision = 0;
    for n in 0..PAIRS {
        last_revision = put(&channel, format!("r{n:03}"), value.clone()).await;
    }
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let all = pb::RangeRequest {
        key: "r".into(),
        range_end: "s".into(),
        ..Default::default()
    };
    let requests = [
        all.clone(),
        pb::RangeRequest {
            limit: 33,
            ..all.clone()
        },
        pb::RangeRequest {
            limit: PAIRS,
            ..all.clone()
        },
        pb::RangeRequest {
            keys_only: true,
            ..all.clone()
        },
        pb::RangeRequest {
            count_only: true,
            ..all.clone()
        },
        pb::RangeRequest {
            revision: last_revision - 5,
            ..all.clone()
        },
        // A single key.
        pb::RangeRequest {
            key: "r007".into(),
            range_end: Bytes::new(),
            ..all.clone()
        },
        // An empty result: there is no key from `x` on.
        pb::RangeRequest {
            key: "x".into(),
            range_end: "\0".into(),
            serializable: true,
            ..all.clone()
        },
    ];
    for request in requests {
        assert_stream_equals_unary(&mut kv, &request).await;
    }

    check_invalid_streamed_ranges(&mut kv, all).await;
}

async fn assert_stream_equals_unary(kv: &mut KvClient<Channel>, request: &pb::RangeRequest) {
    let unary = kv.range(request.clone()).await.unwrap().into_inner();
    let mut stream = kv.range_stream(request.clone()).await.unwrap().into_inner();
    let mut kvs = Vec::new();
    // Only the last chunk has the header and the other fields of the response.
    let last = loop {
        let chunk = stream.message().await.unwrap().unwrap().range_response.unwrap();
        let bytes: usize = chunk.kvs.iter().map(|kv| kv.value.len()).sum();
        // A chunk is cut at about 1.5 MiB, and may exceed that by one value.
        assert!(bytes < 1_700_000, "a chunk of {bytes} bytes");
        kvs.extend(chunk.kvs.clone());
        if chunk.header.is_some() {
            break chunk;
        }
    };
    assert!(stream.message().await.unwrap().is_none());
    let merged = pb::RangeResponse { kvs, ..last };
    assert!(merged == unary, "{request:?}");
}

async fn check_invalid_streamed_ranges(kv: &mut KvClient<Channel>, all: pb::RangeRequest) {
    let invalid_requests = [
        (
            pb::RangeRequest {
                sort_order: pb::range_request::SortOrder::Descend.into(),
                ..all.clone()
            },
            Code::Unimplemented,
            "RangeStream does not support custom sort orders",
        ),
        (
            pb::RangeRequest {
                min_mod_revision: 1,
                ..all.clone()
            },
            Code::Unimplemented,
            "RangeStream does not support revision filters",
        ),
        (
            pb::RangeRequest {
                key: Bytes::new(),
                ..all.clone()
            },
            Code::InvalidArgument,
            "etcdserver: key is not provided",
        ),
    ];
    for (request, code, text) in invalid_requests {
        let error = kv.range_stream(request).await.unwrap_err();
        assert_eq!(error.code(), code);
        assert_eq!(error.message(), text);
    }

    // A future revision is reported in the stream, not when the stream is opened.
    let future = pb::RangeRequest {
        revision: 9999,
        ..all
    };
    let error = kv
        .range_stream(future)
        .await
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange);
}

#[derive(Debug, PartialEq)]
struct HttpResponse {
    status: u16,
    body: String,
}

impl HttpResponse {
    fn ok(body: &str) -> HttpResponse {
        HttpResponse {
            status: 200,
            body: body.to_owned(),
        }
    }
}

/// Posts JSON, and returns the HTTP status and the response body. A streaming response is read for two
/// seconds.
fn curl(address: &str, path: &str, body: &str) -> HttpResponse {
    curl_with(address, path, &["-d", body])
}

/// Sends a GET request, unless `extra_args` adds a body. curl prints the status as the last line.
fn curl_with(address: &str, path: &str, extra_args: &[&str]) -> HttpResponse {
    let out = Command::new("curl")
        .args(["-s", "-N", "-m", "2", "-w", "\n%{http_code}"])
        .args(extra_args)
        .arg(format!("http://{address}{path}"))
        .output()
        .unwrap();
    let text = String::from_utf8(out.stdout).unwrap();
    let (body, code) = text.rsplit_once('\n').unwrap();
    HttpResponse {
        status: code.parse().unwrap(),
        body: body.to_owned(),
    }
}

/// A running etcd process; killed when dropped.
struct Etcd(Child);

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the process and its client address, or `None` if etcd is not installed.
fn start_etcd(dir: &std::path::Path) -> Option<(Etcd, String)> {
    let ports = free_ports(2);
    let address = format!("127.0.0.1:{}", ports[0]);
    let client = format!("http://{address}");
    let peer = format!("http://127.0.0.1:{}", ports[1]);
    let child = Command::new("etcd")
        .args([
            "--data-dir",
            dir.to_str().unwrap(),
            "--name",
            "one",
            "--log-level",
            "error",
        ])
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
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    Some((Etcd(child), address))
}

/// Removes the header values that differ between servers.
fn strip_server_ids(text: &str) -> String {
    let mut out = text.to_owned();
    for name in ["cluster_id", "member_id", "raft_term"] {
        let field_start = format!("\"{name}\":\"");
        let mut parts: Vec<&str> = out.split(&field_start).collect();
        // Each part except the first begins with the digits of the field's value.
        for part in &mut parts[1..] {
            *part = part.trim_start_matches(|c: char| c.is_ascii_digit());
        }
        out = parts.join(&field_start);
    }
    out
}

/// Gateway requests, as path and JSON body, that are sent in this order to both Chainfire and etcd.
///
/// Bytes are in base64: `YQ==` is `a`, `Yg==` is `b`, `bA==` is `l`, `ZQ==` is `e`, and `AA==` is `\0`. Many
/// requests fail on purpose, so that the errors are compared too.
const GATEWAY_REQUESTS: &[(&str, &str)] = &[
    ("kv/put", r#"{"key":"YQ==","value":"Yg=="}"#),
    (
        "kv/put",
        r#"{"key":"YQ==","value":"PD4/","prev_kv":true,"lease":"0"}"#,
    ),
    ("kv/range", r#"{"key":"YQ=="}"#),
    (
        "kv/range",
        r#"{"key":"AA==","rangeEnd":"AA==","sort_order":"DESCEND","sortTarget":1,"unknown":[{}]}"#,
    ),
    (
        "kv/range",
        r#"{"key":"AA==","range_end":"AA==","count_only":true}"#,
    ),
    // An empty key, an empty body, and a future revision.
    ("kv/range", r#"{"key":""}"#),
    ("kv/range", ""),
    ("kv/range", r#"{"key":"YQ==","revision":99}"#),
    (
        // Transactions: a compare that holds, a compare that fails, and a key that is put twice.
        "kv/txn",
        r#"{"compare":[{"key":"YQ==","result":"EQUAL","target":"VALUE","value":"PD4/"}],"success":[{"request_range":{"key":"YQ=="}},{"requestPut":{"key":"Yg==","value":"Yg=="}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"1"}],"success":[{"request_put":{"key":"YQ=="}}],"failure":[{"request_delete_range":{"key":"Yg==","prev_kv":true}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}"#,
    ),
    ("kv/deleterange", r#"{"key":"Yg=="}"#),
    // Leases. Lease 78 does not exist.
    ("lease/grant", r#"{"TTL":"600","ID":"77"}"#),
    ("lease/keepalive", r#"{"ID":"77"}"#),
    ("lease/keepalive", r#"{"ID":"78"}"#),
    ("lease/leases", "{}"),
    ("kv/lease/leases", "{}"),
    ("kv/put", r#"{"key":"bA==","value":"eA==","lease":77}"#),
    ("lease/revoke", r#"{"ID":77}"#),
    ("lease/revoke", r#"{"ID":77}"#),
    ("lease/timetolive", r#"{"ID":77}"#),
    // Locks and elections under lease 5, whose keys are `l/5` and `e/5`. Lease 6 does not exist.
    ("lease/grant", r#"{"TTL":"600","ID":"5"}"#),
    ("lock/lock", r#"{"name":"bA==","lease":"5"}"#),
    ("lock/unlock", r#"{"key":"bC81"}"#),
    ("lock/lock", r#"{"name":"bA==","lease":"6"}"#),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    (
        "election/campaign",
        r#"{"name":"ZQ==","value":"eA==","lease":"5"}"#,
    ),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    ("election/observe", r#"{"name":"ZQ=="}"#),
    (
        "election/proclaim",
        r#"{"leader":{"name":"ZQ==","key":"ZS81","rev":"1","lease":"5"},"value":"eQ=="}"#,
    ),
    ("election/proclaim", "{}"),
    (
        "election/resign",
        r#"{"leader":{"name":"ZQ==","key":"ZS81","rev":"1","lease":"5"}}"#,
    ),
    // Watches. The second body holds two messages of one stream.
    (
        "watch",
        r#"{"create_request":{"key":"YQ==","start_revision":"1","prev_kv":true}}"#,
    ),
    (
        "watch",
        r#"{"create_request":{"key":"YQ==","watch_id":"7","start_revision":"1","filters":["NOPUT"]}} {"cancel_request":{"watch_id":7}}"#,
    ),
    // Users and roles. Enabling authentication fails, because there is no user `root`.
    ("auth/user/add", r#"{"name":"u","password":"p"}"#),
    ("auth/user/add", r#"{"name":"u","password":"p"}"#),
    ("auth/user/changepw", r#"{"name":"u","password":"q"}"#),
    ("auth/user/list", "{}"),
    ("auth/role/add", r#"{"name":"r"}"#),
    (
        "auth/role/grant",
        r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
    ),
    ("auth/role/get", r#"{"role":"r"}"#),
    ("auth/role/list", "{}"),
    ("auth/user/grant", r#"{"user":"u","role":"r"}"#),
    ("auth/user/get", r#"{"name":"u"}"#),
    ("auth/user/revoke", r#"{"name":"u","role":"r"}"#),
    (
        "auth/role/revoke",
        r#"{"role":"r","key":"YQ==","range_end":"Yg=="}"#,
    ),
    ("auth/role/delete", r#"{"role":"r"}"#),
    ("auth/user/delete", r#"{"name":"u"}"#),
    ("auth/authenticate", r#"{"name":"u","password":"q"}"#),
    ("auth/enable", "{}"),
    ("auth/disable", "{}"),
    ("maintenance/defragment", "{}"),
    // Member 1 does not exist.
    ("maintenance/transfer-leadership", r#"{"targetID":"1"}"#),
    ("cluster/member/promote", r#"{"ID":"1"}"#),
    (
        "cluster/member/update",
        r#"{"ID":"1","peerURLs":["http://127.0.0.1:9"]}"#,
    ),
    ("cluster/member/remove", r#"{"ID":"1"}"#),
    // A compaction, the same one again, and one at a future revision.
    ("kv/compaction", r#"{"revision":"5"}"#),
    ("kv/compaction", r#"{"revision":"5"}"#),
    ("kv/compaction", r#"{"revision":"500"}"#),
];

#[tokio::test(flavor = "multi_thread")]
async fn gateway_responses_match_etcd() {
    let cluster = Cluster::start(1).await;
    let chainfire_address = &cluster.members[0].client;
    let dir = tempfile::tempdir().unwrap();
    let etcd = start_etcd(dir.path());
    match &etcd {
        None => println!("SKIPPED: the comparison, etcd is not installed (apt install etcd-server)"),
        Some((_, etcd_address)) => {
            compare_gateways(chainfire_address, etcd_address).await;
        }
    }

    // Bad requests: a field of the wrong type, an unknown path, a GET, and a request from a foreign web page.
    let HttpResponse { status, body } = curl(chainfire_address, "/v3/kv/range", r#"{"key":5}"#);
    assert_eq!(status, 400, "{body}");
    // 3 is gRPC's `InvalidArgument`.
    assert!(body.contains("\"code\":3"), "{body}");
    assert_eq!(curl(chainfire_address, "/v3/kv/nothing", "{}").status, 404);
    assert_eq!(curl_with(chainfire_address, "/v3/kv/range", &[]).status, 405);
    let cross_origin = ["-d", "{\"key\":\"YQ==\"}", "-H", "Origin: http://evil.example"];
    assert_eq!(
        curl_with(chainfire_address, "/v3/kv/range", &cross_origin).status,
        403
    );

    let status = curl(chainfire_address, "/v3/maintenance/status", "{}").body;
    assert!(status.contains("\"version\":\"3.6."), "{status}");
}

async fn compare_gateways(chainfire_address: &str, etcd_address: &str) {
    eventually("etcd serves", async || {
        curl(etcd_address, "/v3/kv/range", r#"{"key":"YQ=="}"#).status == 200
    })
    .await;
    let mut differences = Vec::new();
    for (path, body) in GATEWAY_REQUESTS {
        let path = format!("/v3/{path}");
        let actual = curl(chainfire_address, &path, body);
        let mut expected = curl(etcd_address, &path, body);
        if expected.status == 412 {
            // etcd 3.4 maps "failed precondition" to 412, and 3.6 maps it to 400.
            expected.status = 400;
        }
        if actual.status != expected.status
            || strip_server_ids(&actual.body) != strip_server_ids(&expected.body)
        {
            differences.push(format!(
                "{path} {body}\n  ours   {actual:?}\n  etcd's {expected:?}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn health_probes_are_compatible_with_etcd() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.members[0].client.clone();
    let get = |path: &str| curl_with(&address, path, &[]);
    let healthy = HttpResponse::ok("{\"health\":\"true\",\"reason\":\"\"}");
    assert_eq!(get("/health"), healthy);
    assert_eq!(curl_with(&address, "/health", &["-d", "x"]).status, 405);
    assert_eq!(
        get("/livez?verbose"),
        HttpResponse::ok("[+]serializable_read ok\nok\n")
    );
    assert_eq!(get("/readyz"), HttpResponse::ok("ok\n"));
    assert_eq!(
        get("/readyz?verbose&exclude=non_learner"),
        HttpResponse::ok("[+]data_corruption ok\n[+]linearizable_read ok\n[+]serializable_read ok\nok\n")
    );
    assert_eq!(get("/readyz/linearizable_read"), HttpResponse::ok("ok\n"));
    assert_eq!(get("/livez/linearizable_read").status, 404);
    let version = get("/version").body;
    for part in [
        "\"etcdserver\":\"3.6.",
        "\"etcdcluster\":\"3.6.0\"",
        "\"service\":\"chainfire\"",
    ] {
        assert!(version.contains(part), "{version}");
    }
    let metrics = get("/metrics").body;
    assert!(metrics.contains("etcd_server_has_leader 1"), "{metrics}");
    // The reads that waited for the cluster to be ready must have been counted, with their status code.
    let reads_metric = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",\
                 grpc_type=\"unary\"} ";
    let read_count = metrics.lines().find_map(|line| line.strip_prefix(reads_metric));
    assert!(read_count.is_some_and(|count| count != "0"), "{metrics}");

    // Without a quorum, only the probes that read locally still pass.
    cluster.members[1].kill();
    cluster.members[2].kill();
    eventually("the member is not ready without a quorum", async || {
        get("/readyz/linearizable_read").status != 200
    })
    .await;
    eventually("the member is unhealthy without a quorum", async || {
        get("/health").body.contains("\"health\":\"false\"")
    })
    .await;
    assert_eq!(get("/health?serializable=true"), healthy);
    assert_eq!(get("/livez").status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn long_list_is_streamed_at_a_single_revision() {
    use chainfire_client::{Op, Txn};

    let cluster = Cluster::start(1).await;
    let client = cluster.plain();
    let keys: Vec<String> = (0..3000).map(|n| format!("list/{n:04}")).collect();
    for batch in keys.chunks(100) {
        let puts = batch.iter().map(|key| Op::put(key, "x"));
        client.txn(Txn::new().then(puts)).await.unwrap();
    }
    let mut listed = Vec::new();
    let mut largest_chunk = 0;
    let listing = client.list_pages("list/", |page| {
        // The last key is deleted while the list is read, and must still be listed.
        let deleting = client.delete("list/2999");
        // The callback is synchronous, so it must block until the delete is done.
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(deleting)).unwrap();
        largest_chunk = largest_chunk.max(page.len());
        listed.extend(page.iter().map(|kv| kv.key_text().into_owned()));
    });
    listing.await.unwrap();
    assert_eq!(listed, keys);
    // The client asks for pages of 500 keys.
    assert!(
        largest_chunk > 500,
        "only a stream returns chunks larger than a page"
    );
}
