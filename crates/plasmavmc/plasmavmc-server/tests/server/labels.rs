//! The labels of every kind of resource.

use iam_client::feature_level::{self, FeatureLevelRecord};
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL};
use crate::harness::wait_until;
use crate::rest::RestFixture;

/// The status, the collection and the fields, apart from `name` and `labels`, of a creation of each kind.
const CREATIONS: [(u16, &str, &str); 8] = [
    (200, "groups", r#""rule": "apart""#),
    (202, "volumes", r#""size_bytes": 1048576"#),
    (200, "networks", r#""subnet": "10.60.0.0/24""#),
    (200, "security-groups", r#""rules": []"#),
    (200, "floating-ips", r#""description": """#),
    (
        200,
        "load-balancers",
        r#""selector": {"app": "web"}, "listeners": [{"protocol": "tcp", "port": 80}]"#,
    ),
    (202, "vms/web/snapshots", r#""description": """#),
    (
        200,
        "backup-schedules",
        r#""schedule": "yearly", "selection": {"all": true}, "snapshot": true, "retention": {"keep_last": 1}"#,
    ),
];

async fn start() -> RestFixture {
    let features = &[
        "edge",
        "networks",
        "security_groups",
        "snapshots",
        "trash",
        "volumes",
        "volume_copies",
    ];
    let rest = RestFixture::start_with(NodeProfile { features, ..SMALL }).await;
    rest.run(
        r#"200 POST /v1/ip-pools {"name": "public", "ranges": ["192.0.2.10-192.0.2.19"], "all_projects": true}
        202 POST vms {"name": "web", "image": "tiny"}"#,
    )
    .await;
    rest
}

async fn finalize_upgrade(rest: &RestFixture) {
    let level = json!(FeatureLevelRecord::NEWEST).to_string();
    rest.cluster.store.put(feature_level::KEY, level).await.unwrap();
}

async fn selected(rest: &RestFixture, collection: &str, selector: &str) -> Vec<Value> {
    let list = rest
        .run(&format!("200 GET {collection}?label_selector={selector}"))
        .await;
    let items = list["items"].as_array().unwrap().iter();
    items.map(|item| item["name"].clone()).collect()
}

/// Checks the merge patch on a resource that has the labels `env=test` and `tier=db`.
async fn check_update(rest: &RestFixture, collection: &str, name: &str) {
    assert_eq!(
        selected(rest, collection, "env=test").await,
        [name],
        "{collection}"
    );
    let path = format!("{collection}/{name}");
    let patch = json!({"labels": {"env": null, "team": "a"}});
    let expected = json!({"team": "a", "tier": "db"});
    assert_eq!(
        rest.run(&format!("200 PATCH {path} {patch}")).await["labels"],
        expected,
        "{path}"
    );
    rest.run(&format!(r#"400 PATCH {path} {{"labels": {{"a b": "c"}}}}"#))
        .await;
    assert_eq!(
        rest.run(&format!("200 GET {path}")).await["labels"],
        expected,
        "{path}"
    );
    assert_eq!(selected(rest, collection, "env").await, [""; 0], "{collection}");

    let patch = json!({"labels": {"tier": null, "team": null}});
    let unlabeled = rest.run(&format!("200 PATCH {path} {patch}")).await;
    assert_eq!(unlabeled.get("labels"), None, "{path}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_takes_labels_once_the_upgrade_is_finalized() {
    let rest = start().await;
    let labels = json!({"env": "test", "Tier": "db"});
    let creation = |status: u16, collection: &str, fields: &str| {
        format!(r#"{status} POST {collection} {{"name": "one", "labels": {labels}, {fields}}}"#)
    };
    let label_image = |status: u16| format!(r#"{status} PATCH /v1/images/tiny {{"labels": {labels}}}"#);
    for (_, collection, fields) in CREATIONS {
        let refusal = rest.run(&creation(412, collection, fields)).await;
        assert!(
            refusal.to_string().contains("feature level"),
            "{collection}: {refusal}"
        );
    }
    rest.run(&label_image(412)).await;

    finalize_upgrade(&rest).await;
    for (status, collection, fields) in CREATIONS {
        let created = rest.run(&creation(status, collection, fields)).await;
        assert_eq!(
            created["labels"],
            json!({"env": "test", "tier": "db"}),
            "{collection}"
        );
        check_update(&rest, collection, "one").await;
    }
    rest.run(&label_image(200)).await;
    assert_eq!(selected(&rest, "images", "tier=db").await, ["tiny"]);
    check_update(&rest, "/v1/images", "tiny").await;
    // A project cannot label a public image, and `labels` lets no unknown field through.
    rest.run(
        r#"404 PATCH images/tiny {"labels": {"a": "b"}}
        400 POST security-groups {"name": "two", "labels": {}, "rulez": []}"#,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_takes_labels_in_its_query() {
    let rest = start().await;
    finalize_upgrade(&rest).await;
    // Any body is accepted as a raw image.
    for (status, labels) in [
        (400, "env"),
        (400, "env!=test"),
        (400, "a=1,a=2"),
        (200, "env=test,tier=db"),
    ] {
        rest.run(&format!(
            "{status} PUT images/own?format=raw&labels={labels} {{}}"
        ))
        .await;
    }
    check_update(&rest, "images", "own").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_keeps_its_labels_in_a_clone_and_in_the_trash() {
    let rest = start().await;
    finalize_upgrade(&rest).await;
    rest.run(
        r#"202 POST volumes {"name": "data", "size_bytes": 1048576, "labels": {"env": "test"}}
        202 POST volumes/data/attach {"vm": "web"}
        202 POST vms/web/clone {"name": "copy"}
        202 POST volumes/data/detach
        202 DELETE volumes/data"#,
    )
    .await;
    assert_eq!(selected(&rest, "volumes", "env=test").await, ["copy-data"]);

    let restored = wait_until("the volume can be restored", async || {
        let trash = rest.run("200 GET trash").await;
        let item = trash["items"][0]["id"].as_str()?;
        rest.send(&format!("200 POST trash/{item}/restore {{}}"))
            .await
            .ok()
    });
    restored.await;
    assert_eq!(rest.run("200 GET volumes/data").await["labels"]["env"], "test");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_event_stream_refuses_a_selector_that_it_would_ignore() {
    let rest = RestFixture::start().await;
    rest.run("400 GET events?label_selector=env=prod").await;
}
