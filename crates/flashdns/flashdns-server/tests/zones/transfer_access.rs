//! Access control of zone transfers, by source address and by TSIG key.

use serde_json::json;

use super::ZoneFixture;
use crate::common::TestCluster;

/// Test zones. They belong to project `p`, except for those with a `q` label and the cluster's domain.
const ZONES: [&str; 8] = [
    "public.example",
    "listed.example",
    "private.example",
    "public.q.example",
    "private.q.example",
    "hearth.internal",
    "p.hearth.internal",
    "q.hearth.internal",
];
const NO_ZONES: [&str; 0] = [];
/// The server's configuration lets this address transfer zones without a key.
const TRUSTED_ADDRESS: &str = "127.0.0.2";
/// Only `listed.example` lets this address transfer it.
const LISTED_ADDRESS: &str = "127.0.0.3";

#[tokio::test(flavor = "multi_thread")]
async fn each_address_and_key_transfers_exactly_its_zones() {
    let Some(env) = TestCluster::new() else { return };
    let fixture = ZoneFixture::with_config(env, |config| {
        config.flashdns.transfers.allow_networks = vec![format!("{TRUSTED_ADDRESS}/32")];
    })
    .await;

    // The keys' owner may read every zone, so a refusal can only come from a key's own limits. The first two
    // keys lack the `transfer` permission, but `listed.example` names the second one.
    let plain_key = fixture
        .create_key("root", json!({"name": "plain", "project": "p"}))
        .await;
    let listed_key = fixture.create_key("root", json!({"name": "listed"})).await;
    for (name, project, options) in [
        ("public.example", "p", json!({})),
        (
            "listed.example",
            "p",
            json!({"allow_transfer": [LISTED_ADDRESS], "transfer_keys": ["listed"]}),
        ),
        ("private.example", "p", json!({"visibility": "private"})),
        ("public.q.example", "q", json!({})),
        ("private.q.example", "q", json!({"visibility": "private"})),
    ] {
        fixture
            .create_zone(
                "root",
                json!({"name": name, "project": project, "options": options}),
            )
            .await;
    }
    let unlimited_key = fixture
        .create_key("root", json!({"name": "all", "transfer": true}))
        .await;
    let project_key = fixture
        .create_key("root", json!({"name": "p", "transfer": true, "project": "p"}))
        .await;
    let zone_key = json!({"name": "zone", "transfer": true, "zones": ["public.example"]});
    let zone_key = fixture.create_key("root", zone_key).await;

    // `dig` takes the source address with `-b`, and the key with `-y`.
    let transferable_zones = |option: &str, value: &str| -> Vec<&str> {
        let is_sent = |zone: &&str| {
            fixture
                .server
                .dig(&[option, value, zone, "AXFR"])
                .text
                .contains("SOA")
        };
        ZONES.into_iter().filter(is_sent).collect()
    };
    let not_private: Vec<&str> = ZONES
        .into_iter()
        .filter(|zone| !zone.starts_with("private"))
        .collect();
    assert_eq!(transferable_zones("-b", "127.0.0.1"), NO_ZONES);
    assert_eq!(transferable_zones("-b", TRUSTED_ADDRESS), not_private);
    assert_eq!(transferable_zones("-b", LISTED_ADDRESS), ["listed.example"]);
    assert_eq!(transferable_zones("-y", &plain_key), NO_ZONES);
    assert_eq!(transferable_zones("-y", &listed_key), ["listed.example"]);
    assert_eq!(transferable_zones("-y", &unlimited_key), not_private);
    assert_eq!(transferable_zones("-y", &zone_key), ["public.example"]);
    // Only a key that is limited to the project can transfer the project's private zone.
    assert_eq!(
        transferable_zones("-y", &project_key),
        [
            "public.example",
            "listed.example",
            "private.example",
            "p.hearth.internal"
        ]
    );
    fixture.server.stop().await;
}
