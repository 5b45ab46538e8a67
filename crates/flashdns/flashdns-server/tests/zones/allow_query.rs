//! A zone's `allow_query`: no path leads another client to its records.

use std::net::SocketAddr;

use flashdns_core::Rtype;
use serde_json::{Value, json};

use super::ZoneFixture;
use crate::{
    common::{DigOutput, TestCluster, dig, dig_until, wire},
    guests::{RelayNode, guest},
    secondaries::free_address,
};

const ALLOWED: &str = "127.0.0.2";
const STRANGER: &str = "127.0.0.3";

#[track_caller]
fn assert_prohibited(output: &DigOutput) {
    let text = &output.text;
    assert_eq!(output.status, "REFUSED", "{text}");
    assert!(
        text.contains("EDE: 18 (Prohibited)") && !text.contains("192.0.2."),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_are_refused_on_every_path() {
    let Some(env) = TestCluster::new() else { return };
    let dot = free_address();
    let doh = free_address();
    let fixture = ZoneFixture::with_config(env, |config| {
        config.flashdns.listen_dot = vec![dot];
        config.flashdns.listen_doh = vec![doh];
        config.flashdns.proxy_networks = vec!["127.0.0.1".parse().unwrap()];
    })
    .await;
    fixture.finalize_upgrade().await;
    let options = json!({"visibility": "shared", "allow_query": [ALLOWED, "10.77.0.9"]});
    fixture.create_version("closed.example", options, 1).await;
    fixture
        .create_zone("root", json!({"name": "open.example", "project": "q"}))
        .await;
    let links = [
        "cname.open.example CNAME www.closed.example.",
        "alias.open.example ALIAS www.closed.example.",
        "chain.open.example CNAME alias.open.example.",
        "open.example MX 10 www.closed.example.",
    ];
    fixture.set_records("root", "open.example", &links, 200).await;

    // All clients here may use the forwarder, whose upstream would answer NXDOMAIN.
    for transport in ["+notcp", "+tcp"] {
        for query in [
            ["www.closed.example", "+recurse"],
            ["www.closed.example", "+norecurse"],
            ["cname.open.example", "+recurse"],
            ["alias.open.example", "+recurse"],
            ["alias.open.example", "+norecurse"],
            ["chain.open.example", "+norecurse"],
        ] {
            let send = |client| {
                fixture
                    .server
                    .dig(&[&["-b", client, transport], &query[..]].concat())
            };
            assert!(send(ALLOWED).text.contains("192.0.2.1"), "{query:?}");
            assert_prohibited(&send(STRANGER));
        }
    }
    for (listener, transport) in [(dot, "+tls"), (doh, "+https")] {
        let send = |client| dig(listener, &["-b", client, transport, "www.closed.example"]);
        assert!(send(ALLOWED).text.contains("192.0.2.1"), "{transport}");
        assert_prohibited(&send(STRANGER));
    }
    for query in [["open.example", "MX"], ["cname.open.example", "+norecurse"]] {
        let output = fixture.server.dig(&query);
        assert!(
            output.status == "NOERROR" && !output.text.contains("192.0.2."),
            "{}",
            output.text
        );
    }

    // A guest counts with its own address, unless another project has chosen that.
    let node = RelayNode::new(&fixture.server);
    for (project, network, last_byte, expected) in [
        ("p", 0, 9, wire::NOERROR),
        ("p", 0, 8, wire::REFUSED),
        ("p", 7, 9, wire::NOERROR),
        ("q", 0, 9, wire::NOERROR),
        ("q", 7, 9, wire::REFUSED),
    ] {
        let origin = guest(project, network, [10, 77, 0, last_byte]);
        let reply = node.query(&origin, "www.closed.example", Rtype::A);
        assert_eq!(wire::rcode(&reply), expected, "{project} {network} {last_byte}");
    }
    assert_eq!(
        rcode_behind_proxy(fixture.server.dns, [127, 0, 0, 2]),
        wire::NOERROR
    );
    assert_eq!(
        rcode_behind_proxy(fixture.server.dns, [127, 0, 0, 3]),
        wire::REFUSED
    );

    let open = json!({"allow_query": []});
    fixture
        .call("p-admin", "PATCH /v1/zones/closed.example", open, 200)
        .await;
    assert_eq!(fixture.send_query("www.closed.example"), "192.0.2.1");
    fixture.server.stop().await;
}

/// Queries the restricted zone with a PROXY header, version 2, that names `client`.
fn rcode_behind_proxy(server: SocketAddr, client: [u8; 4]) -> u8 {
    // The signature, "proxied", "IPv4 and UDP", and the length of the addresses and ports.
    let header = b"\r\n\r\n\0\r\nQUIT\n\x21\x12\0\x0c";
    let destination_and_ports = [127, 0, 0, 1, 0, 53, 0, 53];
    let query = wire::query(1, "www.closed.example", Rtype::A);
    let datagram = [&header[..], &client, &destination_and_ports, &query].concat();
    wire::rcode(&crate::common::exchange(server, &datagram))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secondary_zone_is_restricted_also_after_its_promotion() {
    let Some(source) = ZoneFixture::new().await else {
        return;
    };
    let Some(copy) = ZoneFixture::new().await else {
        return;
    };
    let options = json!({"allow_transfer": ["127.0.0.0/8"]});
    source.create_version("closed.example", options, 1).await;
    let options = json!({"allow_query": [ALLOWED]});
    let zone = json!({"name": "closed.example", "primaries": [source.server.dns], "options": options});
    let error = copy.call("root", "POST /v1/zones", zone.clone(), 412).await;
    assert!(error.to_string().contains("--finalize"), "{error}");
    copy.finalize_upgrade().await;
    let zone = copy.create_zone("root", zone).await;
    assert_eq!(zone["secondary"]["allow_query"], json!(["127.0.0.2/32"]));

    let query = ["-b", ALLOWED, "www.closed.example"];
    dig_until(copy.server.dns, &query, |output| output.answer.len() == 1).await;
    assert_prohibited(&copy.server.dig(&["www.closed.example"]));
    let promote = "POST /v1/zones/closed.example/promote";
    copy.call("root", promote, json!({"project": "p"}), 200).await;
    assert_eq!(copy.server.dig(&query).answer.len(), 1);
    assert_prohibited(&copy.server.dig(&["www.closed.example"]));
    source.server.stop().await;
    copy.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restrictions_wait_for_the_end_of_an_upgrade_and_stay_out_of_catalogs() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let catalog = json!({"name": "catalog.invalid", "options": {"producer": "project"}});
    fixture.create_zone("p-admin", catalog).await;
    fixture.create_version("closed.example", json!({}), 1).await;
    let patch = "PATCH /v1/zones/closed.example";
    let restriction = json!({"allow_query": [ALLOWED]});
    let view = json!({"view": "v", "match_clients": ["any"]});
    for (request, body) in [
        (patch, restriction.clone()),
        (
            "POST /v1/zones",
            json!({"name": "new.example", "options": restriction}),
        ),
        ("POST /v1/zones", json!({"name": "new.example", "options": view})),
    ] {
        let error = fixture.call("p-admin", request, body, 412).await;
        assert!(error.to_string().contains("--finalize"), "{error}");
    }
    // The previous release must still be able to read a zone that uses neither option.
    let heads = fixture.env.store.list("/flashdns/v1/primaries/").await.unwrap();
    for head in heads.kvs {
        let options = &serde_json::from_slice::<Value>(&head.value).unwrap()["options"];
        assert!(options.get("view").is_none() && options.get("allow_query").is_none());
    }

    fixture.finalize_upgrade().await;
    let zone = fixture.call("p-admin", patch, restriction, 200).await;
    assert_eq!(zone["primary"]["catalogs"], Value::Null);
    let zone = fixture
        .call("p-admin", patch, json!({"member_of": "catalog.invalid"}), 200)
        .await;
    assert_eq!(zone["primary"]["catalogs"], json!(["catalog.invalid."]));
    fixture.server.stop().await;
}
