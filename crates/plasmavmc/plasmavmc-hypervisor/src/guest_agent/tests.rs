//! Tests the client against a scripted guest agent. `tests/functional/guest_agent.rs` tests it against the
//! real one.

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::*;

/// Runs `test` against a scripted guest. The guest sends `stale` at the start of each connection, and answers
/// sync requests itself. Each other request gets the next of `replies`, across reconnections.
async fn with_guest(stale: &[u8], replies: &[&[u8]], test: impl AsyncFnOnce(GuestAgent)) {
    let directory = tempfile::tempdir().unwrap();
    let listener = crate::serial::listen(directory.path(), SOCKET).unwrap();
    let guest = async {
        let mut replies = replies.iter();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = BufReader::new(stream);
            let _ = stream.write_all(stale).await;
            let mut line = Vec::new();
            // A read of 0 bytes means that the client has closed the connection.
            while let Ok(1..) = stream.read_until(b'\n', &mut line).await {
                // The byte 0xff precedes a sync request and its reply, which echoes the request's ID.
                let reply = match line.strip_prefix(b"\xff") {
                    Some(sync_request) => {
                        let request: Value = serde_json::from_slice(sync_request).unwrap();
                        let id = &request["arguments"]["id"];
                        [b"\xff", format!("{{\"return\": {id}}}\n").as_bytes()].concat()
                    }
                    None => replies.next().unwrap().to_vec(),
                };
                let _ = stream.write_all(&reply).await;
                line.clear();
            }
        }
    };
    // The guest loops forever, so this ends when the test does.
    tokio::select! {
        () = guest => {}
        () = test(GuestAgent::new(directory.path().to_owned())) => {}
    }
}

const HOSTNAME_REPLY: &[u8] = b"{\"return\": {\"host-name\": \"web\"}}\n";

#[tokio::test]
async fn stale_data_from_an_earlier_connection_is_skipped() {
    // The end of an old reply, another connection's sync reply (after 0xff), an error, and a cut-off sync
    // reply.
    let stale = b"me\": \"old\"}}\n\xff{\"return\": 1}\n{\"error\": {\"desc\": \"JSON\"}}\n\xff{\"ret";
    with_guest(stale, &[HOSTNAME_REPLY], async |mut agent| {
        assert_eq!(agent.hostname().await.unwrap(), "web");
    })
    .await;
}

#[tokio::test]
async fn invalid_replies_fail_one_command_only() {
    let oversized = vec![b'['; 2 * MAX_REPLY_BYTES];
    // Too long; not JSON; no result; a result of the wrong type, followed by an extra line.
    for reply in [&oversized[..], b"junk\n", b"{}\n", b"{\"return\": 7}\nsurplus\n"] {
        with_guest(b"", &[reply, HOSTNAME_REPLY], async |mut agent| {
            let error = agent.hostname().await.unwrap_err();
            assert!(matches!(error, GuestAgentError::InvalidReply(_)), "{error}");
            assert_eq!(agent.hostname().await.unwrap(), "web");
        })
        .await;
    }
}

#[tokio::test]
async fn an_unfinished_reply_times_out() {
    let unfinished_reply = b"{\"return\"";
    with_guest(
        b"",
        &[HOSTNAME_REPLY, unfinished_reply, HOSTNAME_REPLY],
        async |mut agent| {
            // Connect first, so that the short timeout applies only to the unfinished reply.
            agent.hostname().await.unwrap();
            let timeout = Duration::from_millis(50);
            let error = agent
                .call_with_limits::<IgnoredAny>("guest-ping", json!({}), timeout, MAX_REPLY_BYTES)
                .await;
            assert!(matches!(error, Err(GuestAgentError::Timeout)));
            // The next command reconnects and succeeds.
            assert_eq!(agent.hostname().await.unwrap(), "web");
        },
    )
    .await;
}

#[tokio::test]
async fn reported_values_are_bounded_and_parsed() {
    let address = |ip: &str, prefix: i64| json!({ "ip-address": ip, "prefix": prefix });
    let addresses = [
        address("127.0.0.1", 8),   // dropped: loopback
        address("fe80::1%12", -1), // the zone is removed, and the prefix becomes 128
        address("10.0.0.2", 99),   // the prefix is capped at 32
        address("nonsense", 8),    // dropped
    ];
    // Both the name's length and the number of interfaces exceed their limits.
    let interface = json!({ "name": "e".repeat(1000), "ip-addresses": addresses });
    let reply = json!({ "return": vec![interface; 200] }).to_string() + "\n";
    with_guest(b"", &[reply.as_bytes()], async |mut agent| {
        let interfaces = agent.interfaces().await.unwrap();
        assert_eq!(interfaces.len(), MAX_INTERFACES);
        assert_eq!(interfaces[0].name.len(), MAX_TEXT_CHARS);
        let expected = [("fe80::1".parse().unwrap(), 128), ([10, 0, 0, 2].into(), 32)];
        assert_eq!(interfaces[0].addresses, expected);
    })
    .await;
}
