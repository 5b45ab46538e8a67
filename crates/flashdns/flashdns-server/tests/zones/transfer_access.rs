//! Access control of zone transfers, by source address and by TSIG key.

use serde_json::json;

use super::World;
use crate::common::Bed;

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
const TRUSTED: &str = "127.0.0.2";
const LISTED: &str = "127.0.0.3";

#[tokio::test(flavor = "multi_thread")]
async fn each_address_and_key_transfers_exactly_its_zones() {
    let Some(bed) = Bed::new() else { return };
    let world = World::configured(bed, |config| {
        config.flashdns.transfers.allow_networks = vec![format!("{TRUSTED}/32")];
    })
    .await;
    // The keys' owner may read every zone, so a refusal can only come from a key's own limits.
    let plain = world.key("root", json!({"name": "plain", "project": "p"})).await;
    let listed = world.key("root", json!({"name": "listed"})).await;
    for (name, project, options) in [
        ("public.example", "p", json!({})),
        (
            "listed.example",
            "p",
            json!({"allow_transfer": [LISTED], "transfer_keys": ["listed"]}),
        ),
        ("private.example", "p", json!({"visibility": "private"})),
        ("public.q.example", "q", json!({})),
        ("private.q.example", "q", json!({"visibility": "private"})),
    ] {
        world
            .create(
                "root",
                json!({"name": name, "project": project, "options": options}),
            )
            .await;
    }
    let unlimited = world.key("root", json!({"name": "all", "transfer": true})).await;
    let of_project = world
        .key("root", json!({"name": "p", "transfer": true, "project": "p"}))
        .await;
    let of_zone = json!({"name": "zone", "transfer": true, "zones": ["public.example"]});
    let of_zone = world.key("root", of_zone).await;

    let transferred = |option: &str, value: &str| -> Vec<&str> {
        let is_sent = |zone: &&str| {
            world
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
    assert_eq!(transferred("-b", "127.0.0.1"), [""; 0]);
    assert_eq!(transferred("-b", TRUSTED), not_private);
    assert_eq!(transferred("-b", LISTED), ["listed.example"]);
    assert_eq!(transferred("-y", &plain), [""; 0]);
    assert_eq!(transferred("-y", &listed), ["listed.example"]);
    assert_eq!(transferred("-y", &unlimited), not_private);
    assert_eq!(transferred("-y", &of_zone), ["public.example"]);
    assert_eq!(
        transferred("-y", &of_project),
        [
            "public.example",
            "listed.example",
            "private.example",
            "p.hearth.internal"
        ]
    );
    world.server.stop().await;
}
