//! Tests of forwarding and caching guests' queries for external names.

use crate::common::{Bed, dig_until};
use crate::primaries::{Primary, zones};
use crate::secondaries;
use crate::secondaries::Kind;
use flashdns_server::config::{ForwardConfig, ForwardZoneConfig};

#[tokio::test(flavor = "multi_thread")]
async fn names_of_others_are_asked_for_and_kept() {
    let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.is_installed()) else {
        return;
    };
    let Some(bed) = Bed::new() else { return };
    bed.ready().await;
    let folder = tempfile::tempdir().unwrap();
    let address = secondaries::address();
    let secret = "c29tZSBzZWNyZXQgdGhhdCB0d28gcGFydGllcyBrbm93";
    let upstream = Primary::start(kind, folder.path(), address, "k.example.", secret);
    let [zone, _] = zones(kind);
    let mut config = bed.config(bed.data.path().to_owned());
    config.flashdns.listen_dns = vec![address];
    config.flashdns.forward = ForwardConfig {
        networks: vec!["127.0.0.1/32".to_owned()],
        // Nothing listens on port 1, so the default upstream and the zone's first upstream both fail.
        upstreams: vec!["127.0.0.1:1".to_owned()],
        zones: vec![ForwardZoneConfig {
            name: zone.clone(),
            upstreams: vec!["127.0.0.1:1".to_owned(), upstream.server.address.to_string()],
        }],
    };
    let server = bed.serve_config(&config, None).await;
    dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
        answer.status == "NOERROR"
    })
    .await;
    let www = format!("www.{zone}");
    let found = dig_until(server.dns, &[&www, "A"], |answer| answer.status == "NOERROR").await;
    assert_eq!(
        (found.flags.as_str(), found.answer.len()),
        ("qr rd ra", 1),
        "{}",
        found.text
    );
    // An answer that is too long for a datagram uses TCP, both from the upstream and to the client.
    let long = format!("long.{zone}");
    let cut = server.dig(&[&long, "TXT", "+ignore"]);
    assert!(cut.flags.contains("tc") && cut.answer.is_empty(), "{}", cut.text);
    let whole = server.dig(&[&long, "TXT"]);
    assert!(whole.answer[0].len() > 1400, "{}", whole.text);
    let none = server.dig(&[&format!("none.{zone}"), "A"]);
    assert_eq!(
        (none.status.as_str(), none.authority.len()),
        ("NXDOMAIN", 1),
        "{}",
        none.text
    );

    // Queries are not forwarded for clients outside `networks`, without the RD flag, or for names in local
    // zones.
    for (words, status, flags) in [
        (vec![&*www, "A", "-b", "127.0.0.2"], "REFUSED", "qr rd"),
        (vec![&*www, "A", "+norecurse"], "REFUSED", "qr"),
        (vec!["none.hearth.internal", "A"], "NXDOMAIN", "qr aa rd"),
        (vec!["elsewhere.example.org", "A"], "SERVFAIL", "qr rd ra"),
    ] {
        let answer = server.dig(&words);
        assert_eq!(
            (answer.status.as_str(), answer.flags.as_str()),
            (status, flags),
            "{}",
            answer.text
        );
    }

    // The server follows a local CNAME to an external name, because guests' stub resolvers do not.
    let target: flashdns_core::DnsName = www.parse().unwrap();
    let target: String = target.wire().iter().map(|byte| format!("{byte:02x}")).collect();
    let alias = format!("{{\"version\":1,\"sets\":[{{\"type\":5,\"ttl_s\":60,\"data\":[\"{target}\"]}}]}}");
    let key = "/flashdns/v1/zones/hearth.internal./names/alias.hearth.internal.";
    bed.store.put(key, alias).await.unwrap();
    for transport in ["+notcp", "+tcp"] {
        dig_until(server.dns, &["alias.hearth.internal", "A", transport], |answer| {
            answer.answer.len() == 2 && answer.flags == "qr rd ra"
        })
        .await;
    }

    // An ALIAS to an external name is answered authoritatively, for all clients.
    let value =
        format!("{{\"version\":1,\"sets\":[{{\"type\":65401,\"ttl_s\":60,\"data\":[\"{target}\"]}}]}}");
    let key = "/flashdns/v1/zones/hearth.internal./names/hearth.internal.";
    bed.store.put(key, value).await.unwrap();
    // Until the target's addresses are cached, a client outside `networks` must retry over TCP.
    let words = [
        "hearth.internal",
        "AAAA",
        "+norecurse",
        "+ignore",
        "-b",
        "127.0.0.2",
    ];
    dig_until(server.dns, &words, |answer| answer.flags.contains("tc")).await;
    for words in [
        ["+notcp", "127.0.0.1"],
        ["+tcp", "127.0.0.1"],
        ["+notcp", "127.0.0.2"],
        ["+tcp", "127.0.0.2"],
    ] {
        let words = ["hearth.internal", "A", "+norecurse", words[0], "-b", words[1]];
        let found = dig_until(server.dns, &words, |answer| answer.answer.len() == 1).await;
        assert!(
            found.flags == "qr aa" && found.answer[0].ends_with("A 192.0.2.1"),
            "{}",
            found.text
        );
    }
    let none = server.dig(&["hearth.internal", "AAAA"]);
    assert_eq!(
        (none.status.as_str(), none.authority.len()),
        ("NOERROR", 1),
        "{}",
        none.text
    );

    // Cached answers are still served after the upstream has stopped.
    drop(upstream);
    for words in [[&*www, "A", "+notcp"], [&*www, "A", "+tcp"]] {
        assert_eq!(server.dig(&words).answer.len(), 1);
    }
    let cached = "flashdns_forwarded_total{outcome=\"cached\"}";
    assert!(server.metric(&bed.pki, cached).await >= 2);
    server.stop().await;
}
