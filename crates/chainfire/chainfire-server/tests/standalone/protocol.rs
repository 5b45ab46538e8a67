//! Tests of configurable limits and timing, and of edge cases in etcd's wire protocol.

use chainfire_client::wire::etcdserverpb::{
    self as pb, kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use futures::{SinkExt, StreamExt};
use tokio::{net::TcpStream, time::timeout};
use tokio_tungstenite::{
    MaybeTlsStream, WebSocketStream,
    tungstenite::{Message, client::IntoClientRequest},
};
use tonic::transport::Endpoint;

use super::{CHAINFIRE_COMMAND, Member, WAIT_TIMEOUT, WorkDir, wait_until};

const MAX_TXN_OPS: usize = 200;
const MAX_REQUEST_BYTES: usize = 3_000_000;

type WebSocket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// Opens a call to the JSON gateway over a WebSocket, and sends its first request. The call requires a
/// leader, so it fails when the member loses its leader.
pub(super) async fn websocket(member: &Member, path: &str, first_request: &str) -> WebSocket {
    let url = format!("{}/v3/{path}", member.client.replace("http:", "ws:"));
    let mut request = url.into_client_request().unwrap();
    request
        .headers_mut()
        .insert("grpc-metadata-hasleader", "true".parse().unwrap());
    let (mut socket, _) = tokio_tungstenite::connect_async(request).await.unwrap();
    socket.send(Message::text(first_request)).await.unwrap();
    socket
}

pub(super) async fn next_line(socket: &mut WebSocket) -> String {
    timeout(WAIT_TIMEOUT, socket.next())
        .await
        .unwrap()
        .unwrap()
        .unwrap()
        .to_string()
}

#[test]
fn limits_timing_and_compaction_are_configurable() {
    let Some(work_dir) = WorkDir::new() else { return };
    let member = Member::new("one", "http");
    let limits = format!("ETCD_MAX_TXN_OPS={MAX_TXN_OPS} ETCD_MAX_REQUEST_BYTES={MAX_REQUEST_BYTES}");
    let timing_flags = "--heartbeat-interval 250 --election-timeout 2500 --auto-compaction-retention 1s";
    let _server = work_dir.start(&format!(
        "env {limits} {CHAINFIRE_COMMAND} {} {timing_flags} --listen-client-http-urls unix://etcd.sock:0",
        member.flags()
    ));
    let etcdctl = member.etcdctl();

    work_dir.run(&txn_script(&etcdctl, MAX_TXN_OPS));
    work_dir.assert_fails_with(&txn_script(&etcdctl, MAX_TXN_OPS + 1), "too many operations");

    let url = &member.client;
    work_dir.run(&gateway_put_script(url, MAX_REQUEST_BYTES - 100_000));
    work_dir.assert_fails_with(
        &gateway_put_script(url, MAX_REQUEST_BYTES + 100_000),
        "request is too large",
    );

    // The minimum TTL is one and a half election timeouts (3.75 s), rounded up.
    assert!(
        work_dir
            .run(&format!("{etcdctl} lease grant 1"))
            .ends_with("TTL(4s)")
    );

    // The transaction wrote revision 2. The large put followed it, so revision 2 is compacted once the
    // retention of one second has passed.
    wait_until("history is compacted", || {
        work_dir.try_run(&format!("{etcdctl} get k1 --rev 2")).is_err()
    });

    // The Unix socket from `--listen-client-http-urls` serves clients.
    assert_eq!(
        work_dir
            .run("etcdctl --command-timeout 60s --endpoints unix://etcd.sock:0 get k1 --print-value-only"),
        "v"
    );
}

/// Returns a script that puts the value `v` under `k1`, `k2` and so on, in one transaction.
fn txn_script(etcdctl: &str, put_count: usize) -> String {
    let print_puts = format!("seq -f 'put k%g v' {put_count}");
    // etcdctl reads the comparisons, the success branch and the failure branch. A blank line ends each.
    format!("{{ echo; {print_puts}; echo; echo; }} | {etcdctl} txn")
}

/// Returns a script that puts `value_length` NUL bytes under the key `a` (`YQ==` in base64).
fn gateway_put_script(url: &str, value_length: usize) -> String {
    // The base64 text is wrapped in lines, which etcd accepts.
    let print_value = format!("head -c {value_length} /dev/zero | base64 -w 7600");
    // With `-Rs`, jq reads its whole input as one string.
    let wrap_in_request = r#"jq -Rs '{key: "YQ==", value: .}'"#;
    format!("{print_value} | {wrap_in_request} | curl -sS --fail-with-body -d @- {url}/v3beta/kv/put")
}

#[tokio::test]
async fn old_clients_browsers_and_websockets_are_served() {
    let Some(work_dir) = WorkDir::new() else { return };
    let member = Member::new("one", "http");
    let flags = "--cors https://ui.example --host-whitelist 127.0.0.1";
    let _server = work_dir.start(&format!("{CHAINFIRE_COMMAND} {} {flags}", member.flags()));
    let url = &member.client;

    check_invalid_authority_is_accepted(&work_dir, url);
    check_origin_host_and_method(&work_dir, url);

    assert_eq!(
        work_dir.run(&format!(
            "curl -sS {url}/v3/maintenance/status -d '{{}}' | jq -r .storageVersion"
        )),
        "3.6.0"
    );

    check_watch_over_websocket(&member).await;
}

/// Old etcd clients send an HTTP/2 authority that is not a valid host.
fn check_invalid_authority_is_accepted(work_dir: &WorkDir, url: &str) {
    // An empty gRPC message is a compression flag and a four-byte length, all zero.
    let print_empty_message = r"printf '\0\0\0\0\0'";
    let authority_flag = "-H 'Host: #initially=[127.0.0.1:2379]'";
    let grpc_flags = "--http2-prior-knowledge -H 'te: trailers' -H 'content-type: application/grpc'";
    let print_headers_only = "-D - -o /dev/null";
    let headers = work_dir.run(&format!(
        "{print_empty_message} | curl -sS {authority_flag} {grpc_flags} {print_headers_only} \
         --data-binary @- {url}/etcdserverpb.Maintenance/Status"
    ));
    assert!(headers.contains("grpc-status: 0"), "{headers}");
}

/// The gateway serves only the configured origin and host, and refuses `PUT`.
fn check_origin_host_and_method(work_dir: &WorkDir, url: &str) {
    let range = |extra_flags: &str| {
        work_dir.run(&format!(
            "curl -sSi {url}/v3/kv/range -d '{{\"key\":\"YQ==\"}}' {extra_flags}"
        ))
    };
    for (extra_flags, expected) in [
        (
            "-H 'Origin: https://ui.example'",
            "access-control-allow-origin: https://ui.example",
        ),
        (
            "-X OPTIONS -H 'Origin: https://ui.example'",
            "access-control-allow-methods: POST",
        ),
        ("-H 'Origin: https://other.example'", "403 Forbidden"),
        ("-H 'Host: rebound.example'", "403 Forbidden"),
        ("-X PUT", "405 Method Not Allowed"),
    ] {
        assert!(
            range(extra_flags).contains(expected),
            "{extra_flags}: {}",
            range(extra_flags)
        );
    }
}

/// A watch on the key `a` (`YQ==` in base64) sees a put of the value `b` (`Yg==`).
async fn check_watch_over_websocket(member: &Member) {
    let mut watch = websocket(member, "watch", r#"{"create_request":{"key":"YQ=="}}"#).await;
    assert!(next_line(&mut watch).await.contains("\"created\":true"));
    let mut put = websocket(member, "kv/put", r#"{"key":"YQ==","value":"Yg=="}"#).await;
    // The first write has revision 2.
    assert!(next_line(&mut put).await.contains("\"revision\":\"2\""));
    assert!(next_line(&mut watch).await.contains("\"value\":\"Yg==\""));
}

/// A Go client puts all of its watchers on one stream, or opens a stream for each context.
#[tokio::test]
async fn one_connection_carries_more_than_4096_streams_and_10000_watchers() {
    if test_env::requires_full("thousands of watchers and streams") {
        return;
    }
    let cluster = crate::common::Cluster::start(1).await;
    let channel = Endpoint::from_shared(format!("http://{}", cluster.members[0].client))
        .unwrap()
        .connect_lazy();
    let create = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: "a".into(),
            ..Default::default()
        })),
    };
    let mut streams = Vec::new();
    // One stream has 10,005 watchers, and 4,200 more have one each.
    let mut watchers_per_stream = vec![10_005];
    watchers_per_stream.extend([1; 4200]);
    for watchers in watchers_per_stream {
        let mut client = WatchClient::new(channel.clone());
        let opened = client.watch(tokio_stream::iter(vec![create.clone(); watchers]));
        let mut stream = timeout(WAIT_TIMEOUT, opened).await.unwrap().unwrap().into_inner();
        for _ in 0..watchers {
            let response = stream.message().await.unwrap().unwrap();
            assert!(response.created && !response.canceled, "{response:?}");
        }
        streams.push(stream);
    }
    // The connection still has room for another call.
    let get = pb::RangeRequest {
        key: "a".into(),
        ..Default::default()
    };
    timeout(WAIT_TIMEOUT, KvClient::new(channel).range(get))
        .await
        .unwrap()
        .unwrap();
}

#[test]
fn snapshot_stream_ends_with_a_separate_checksum_response() {
    let Some(work_dir) = WorkDir::new() else { return };
    let member = Member::new("one", "http");
    let _server = work_dir.start(&format!("{CHAINFIRE_COMMAND} {}", member.flags()));
    work_dir.run(&format!(
        "curl -sSf -d '{{}}' -o responses {}/v3/maintenance/snapshot",
        member.client
    ));

    // The file has one JSON object for each response. `jq -s` reads them as an array.
    let data_blobs = "jq -sr '.[:-1][].result.blob' responses | base64 -d";
    let last_blob = "jq -sr '.[-1].result.blob' responses | base64 -d";
    let sha256_in_hex = "sha256sum | cut -c-64";
    let to_hex = r"od -An -v -tx1 | tr -d ' \n'";

    // The last response holds the SHA-256 of all earlier ones.
    let computed_digest = work_dir.run(&format!("{data_blobs} | {sha256_in_hex}"));
    let sent_digest = work_dir.run(&format!("{last_blob} | {to_hex}"));
    assert_eq!(computed_digest, sent_digest);

    // The last response has no header, so its JSON begins with the blob.
    work_dir.run(r#"grep -q '"result":{"blob":' responses"#);
    // The first response has a header. With `-e`, jq fails if the field is missing.
    work_dir.run("jq -se '.[0].result.header.revision' responses");
}
