//! The labels of zones and TSIG keys.

use serde_json::{Value, json};

use super::ZoneFixture;

#[tokio::test(flavor = "multi_thread")]
async fn zones_and_keys_are_created_changed_and_selected_by_label() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let call = async |request: &str, body, status| fixture.call("p-admin", request, body, status).await;
    for kind in ["zones", "keys"] {
        let selected = async |selector: &str| {
            let list = call(
                &format!("GET /v1/{kind}?label_selector={selector}"),
                Value::Null,
                200,
            )
            .await;
            list[kind].as_array().unwrap().len()
        };
        for (name, env) in [("a.example", "test"), ("b.example", "testing")] {
            let body = json!({"name": name, "project": "p", "labels": {"env": env, "query": "a=b"}});
            call(&format!("POST /v1/{kind}"), body, 201).await;
        }
        assert_eq!(selected("env=test").await, 1, "{kind}");

        let patch = json!({"labels": {"env": null, "team": "a"}});
        call(&format!("PATCH /v1/{kind}/a.example"), patch, 200).await;
        let changed = call(&format!("GET /v1/{kind}/a.example"), Value::Null, 200).await;
        assert_eq!(changed["labels"], json!({"query": "a=b", "team": "a"}), "{kind}");
        assert_eq!(selected("env").await, 1, "{kind}");
    }

    // An earlier release replaces a key without touching its labels.
    let store = &fixture.env.store;
    let record = store
        .get("/flashdns/labels/v1/keys/a.example.")
        .await
        .unwrap()
        .unwrap();
    call("DELETE /v1/keys/a.example", Value::Null, 204).await;
    assert_eq!(store.get(&record.key).await.unwrap(), None);
    call("POST /v1/keys", json!({"name": "a.example", "project": "p"}), 201).await;
    store.put(&record.key, &record.value).await.unwrap();
    assert_eq!(
        call("GET /v1/keys/a.example", Value::Null, 200)
            .await
            .get("labels"),
        None
    );
}
