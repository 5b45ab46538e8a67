//! What the server tells `dig` about itself and about its errors: NSID, `id.server` and extended errors.

use serde_json::{Value, json};

use super::ZoneFixture;
use crate::{common::TestCluster, secondaries::free_address};

#[tokio::test(flavor = "multi_thread")]
async fn the_server_identifies_itself_only_if_it_is_configured_to() {
    let Some(env) = TestCluster::new() else { return };
    let mut fixture = ZoneFixture::with_config(env, |config| {
        config.flashdns.server_id = Some("ns1.fra".to_owned());
    })
    .await;

    // The responses are an answer, a refusal and a forwarded one.
    for query in [
        ["hearth.internal", "+notcp"],
        ["hearth.internal", "+tcp"],
        ["other.example", "+norecurse"],
        ["other.example", "+recurse"],
    ] {
        let text = fixture.server.dig(&[&["+nsid"], &query[..]].concat()).text;
        assert!(
            text.contains(r#"("ns1.fra")"#) && text.contains("(good)"),
            "{text}"
        );
        assert!(!fixture.server.dig(&query).text.contains("NSID"));
    }
    for name in ["id.server.", "HOSTNAME.bind."] {
        let answer = fixture.server.dig(&[name, "CH", "TXT"]).answer;
        assert_eq!(answer, [format!(r#"{name} 0 CH TXT "ns1.fra""#)]);
    }
    assert_eq!(
        fixture.server.dig(&["version.bind", "CH", "TXT"]).status,
        "REFUSED"
    );

    fixture.config.flashdns.server_id = None;
    let anonymous = fixture.start_second_server().await;
    let output = anonymous.dig(&["+nsid", "id.server", "CH", "TXT"]);
    assert!(
        output.status == "REFUSED" && !output.text.contains("NSID"),
        "{}",
        output.text
    );
    anonymous.stop().await;

    for id in [String::new(), "x".repeat(129), "line\nbreak".to_owned()] {
        fixture.config.flashdns.server_id = Some(id);
        assert!(fixture.config.flashdns.zones().is_err());
    }
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_and_failures_have_an_extended_error() {
    let Some(env) = TestCluster::new() else { return };
    let closed_port = free_address();
    let mut fixture = ZoneFixture::with_config(env, |config| {
        config.flashdns.forward.upstreams = vec![closed_port.to_string()];
    })
    .await;
    let secondary = json!({"name": "copy.example", "primaries": [closed_port]});
    fixture.create_zone("root", secondary).await;
    fixture.create_version("signed.example", json!({}), 1).await;
    let alias = ["alias.signed.example ALIAS other.example."];
    fixture.set_records("root", "signed.example", &alias, 200).await;
    fixture
        .call("root", "POST /v1/zones/signed.example/dnssec", Value::Null, 201)
        .await;

    // This server cannot decrypt the zone's keys.
    fixture.config.flashdns.seal_key_file = None;
    let server = fixture.start_second_server().await;
    server.wait_until_serving().await;
    for (query, status, error) in [
        ("other.example +norecurse", "REFUSED", "20 (Not Authoritative)"),
        ("signed.example HS TXT", "REFUSED", "21 (Not Supported)"),
        ("signed.example MAILB", "NOTIMP", "21 (Not Supported)"),
        ("signed.example AXFR +comments", "REFUSED", "18 (Prohibited)"),
        ("signed.example IXFR=1 +comments", "REFUSED", "18 (Prohibited)"),
        ("copy.example", "REFUSED", "24 (Invalid Data): (zone expired"),
        (
            "signed.example +dnssec",
            "SERVFAIL",
            "24 (Invalid Data): (DNSSEC keys",
        ),
        (
            "other.example",
            "SERVFAIL",
            "22 (No Reachable Authority): (no upstream",
        ),
        (
            "alias.signed.example",
            "SERVFAIL",
            "22 (No Reachable Authority): (ALIAS",
        ),
    ] {
        let args: Vec<&str> = query.split(' ').collect();
        let output = server.dig(&args);
        assert_eq!(output.status, status, "{}", output.text);
        assert!(output.text.contains(&format!("EDE: {error}")), "{}", output.text);
        let without_edns = server.dig(&[&args[..], &["+nodnssec", "+noedns"]].concat()).text;
        assert!(!without_edns.contains("OPT PSEUDOSECTION"), "{without_edns}");
    }
    assert!(!server.dig(&["missing.signed.example"]).text.contains("EDE"));
    server.stop().await;
    fixture.server.stop().await;
}
