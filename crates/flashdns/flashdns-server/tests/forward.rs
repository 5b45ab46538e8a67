//! Tests of forwarding and caching the queries of guests (VMs) for external names.
//!
//! The upstream is NSD, Knot or BIND. Only 127.0.0.1 may use forwarding, so a query from 127.0.0.2
//! (`dig -b 127.0.0.2`) stands for any other client.

use flashdns_core::Rtype;

use crate::common::{RunningServer, TestCluster, dig_until};
use crate::primaries::{Primary, zones};
use crate::secondaries;
use crate::secondaries::ServerKind;
use flashdns_server::config::{ForwardConfig, ForwardZoneConfig};

/// Returns the value that Chainfire stores for a name whose only record points to `target`.
fn stored_record(Rtype(number): Rtype, target: &str) -> String {
    let target: flashdns_core::DnsName = target.parse().unwrap();
    let target_hex: String = target.wire().iter().map(|byte| format!("{byte:02x}")).collect();
    format!(r#"{{"version":1,"sets":[{{"type":{number},"ttl_s":60,"data":["{target_hex}"]}}]}}"#)
}

#[tokio::test(flavor = "multi_thread")]
async fn external_names_are_forwarded_and_cached() {
    let Some(kind) = ServerKind::ALL.into_iter().find(|kind| kind.is_installed()) else {
        return;
    };
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;

    // Start the upstream. The helper sets it up as a primary, so it needs a secondary's address and a TSIG
    // key, although this test transfers nothing.
    let dir = tempfile::tempdir().unwrap();
    let flashdns_address = secondaries::free_address();
    let secret = "c29tZSBzZWNyZXQgdGhhdCB0d28gcGFydGllcyBrbm93";
    let upstream = Primary::start(kind, dir.path(), flashdns_address, "k.example.", secret);
    let [zone, _] = zones(kind);

    let mut config = cluster.config(cluster.data.path().to_owned());
    config.flashdns.listen_dns = vec![flashdns_address];
    config.flashdns.forward = ForwardConfig {
        networks: vec!["127.0.0.1/32".to_owned()],
        // Nothing listens on port 1, so the default upstream and the zone's first upstream both fail.
        upstreams: vec!["127.0.0.1:1".to_owned()],
        zones: vec![ForwardZoneConfig {
            name: zone.clone(),
            upstreams: vec!["127.0.0.1:1".to_owned(), upstream.server.address.to_string()],
        }],
    };
    let server = cluster.serve_config(&config, None).await;
    server.wait_until_serving().await;

    let www = format!("www.{zone}");
    check_forwarded_answers(&server, &zone, &www).await;
    check_unresolved_queries(&server, &www);
    check_cname_to_external_name(&cluster, &server, &www).await;
    check_alias_to_external_name(&cluster, &server, &www).await;

    // Cached answers are still served after the upstream has stopped.
    drop(upstream);
    for transport in ["+notcp", "+tcp"] {
        assert_eq!(server.dig(&[www.as_str(), "A", transport]).answer.len(), 1);
    }
    let cached = "flashdns_forwarded_total{outcome=\"cached\"}";
    assert!(server.metric(&cluster.pki, cached).await >= 2);
    server.stop().await;
}

async fn check_forwarded_answers(server: &RunningServer, zone: &str, www: &str) {
    // A forwarded answer is not authoritative.
    let response = dig_until(server.dns, &[www, "A"], |answer| answer.status == "NOERROR").await;
    assert_eq!(response.flags, "qr rd ra", "{}", response.text);
    assert_eq!(response.answer.len(), 1, "{}", response.text);

    // The upstream's `long` has 1500 bytes of text. That is too long for a datagram, so both the server and
    // the client must use TCP. `+ignore` stops dig from retrying over TCP.
    let long = format!("long.{zone}");
    let truncated = server.dig(&[&long, "TXT", "+ignore"]);
    assert!(
        truncated.flags.contains("tc") && truncated.answer.is_empty(),
        "{}",
        truncated.text
    );
    let complete = server.dig(&[&long, "TXT"]);
    assert!(complete.answer[0].len() > 1400, "{}", complete.text);

    // A negative answer is passed on with its SOA.
    let negative = server.dig(&[&format!("none.{zone}"), "A"]);
    assert_eq!(negative.status, "NXDOMAIN", "{}", negative.text);
    assert_eq!(negative.authority.len(), 1, "{}", negative.text);
}

/// Queries are not forwarded for clients outside `networks`, without the RD flag, or for names in local
/// zones.
fn check_unresolved_queries(server: &RunningServer, www: &str) {
    for (args, status, flags) in [
        (vec![www, "A", "-b", "127.0.0.2"], "REFUSED", "qr rd"),
        (vec![www, "A", "+norecurse"], "REFUSED", "qr"),
        (vec!["none.hearth.internal", "A"], "NXDOMAIN", "qr aa rd"),
        // This query is forwarded, but the default upstream fails.
        (vec!["elsewhere.example.org", "A"], "SERVFAIL", "qr rd ra"),
    ] {
        let answer = server.dig(&args);
        assert_eq!(answer.status, status, "{}", answer.text);
        assert_eq!(answer.flags, flags, "{}", answer.text);
    }
}

/// The server follows a local CNAME to an external name, because guests' stub resolvers do not.
async fn check_cname_to_external_name(cluster: &TestCluster, server: &RunningServer, www: &str) {
    let key = "/flashdns/v1/zones/hearth.internal./names/alias.hearth.internal.";
    cluster
        .store
        .put(key, stored_record(Rtype::CNAME, www))
        .await
        .unwrap();
    // The answer has the CNAME and the external address.
    for transport in ["+notcp", "+tcp"] {
        dig_until(server.dns, &["alias.hearth.internal", "A", transport], |answer| {
            answer.answer.len() == 2 && answer.flags == "qr rd ra"
        })
        .await;
    }
}

/// An ALIAS to an external name is answered authoritatively, for all clients.
async fn check_alias_to_external_name(cluster: &TestCluster, server: &RunningServer, www: &str) {
    let value = stored_record(Rtype::ALIAS, www);
    let key = "/flashdns/v1/zones/hearth.internal./names/hearth.internal.";
    cluster.store.put(key, value).await.unwrap();

    // Until the target's addresses are cached, a client outside `networks` must retry over TCP.
    let args = [
        "hearth.internal",
        "AAAA",
        "+norecurse",
        "+ignore",
        "-b",
        "127.0.0.2",
    ];
    dig_until(server.dns, &args, |answer| answer.flags.contains("tc")).await;

    // Both clients get the target's address, over both transports.
    for [transport, source] in [
        ["+notcp", "127.0.0.1"],
        ["+tcp", "127.0.0.1"],
        ["+notcp", "127.0.0.2"],
        ["+tcp", "127.0.0.2"],
    ] {
        let args = ["hearth.internal", "A", "+norecurse", transport, "-b", source];
        let response = dig_until(server.dns, &args, |answer| answer.answer.len() == 1).await;
        assert!(
            response.flags == "qr aa" && response.answer[0].ends_with("A 192.0.2.1"),
            "{}",
            response.text
        );
    }

    // The target has no IPv6 address, so neither has the ALIAS.
    let negative = server.dig(&["hearth.internal", "AAAA"]);
    assert_eq!(negative.status, "NOERROR", "{}", negative.text);
    assert_eq!(negative.authority.len(), 1, "{}", negative.text);
}
