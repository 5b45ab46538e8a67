//! The labels of projects and service accounts.

use serde_json::{Value, json};

use crate::common::{RequestAuth, bootstrapped};

#[tokio::test]
async fn projects_and_service_accounts_are_created_changed_and_selected_by_label() {
    let (server, root) = bootstrapped().await;
    let auth = RequestAuth::Token(root.clone());
    let patch =
        async |path: &str, body: Value| server.send_json("PATCH", path, &auth, body.to_string()).await;
    for collection in ["/v1/projects", "/v1/projects/a/service-accounts"] {
        for (name, env) in [("a", "test"), ("b", "testing")] {
            let created = server
                .post(
                    collection,
                    Some(&root),
                    &json!({"name": name, "labels": {"env": env}}),
                )
                .await;
            assert_eq!(created.str("/labels/env"), env);
        }
        let misspelt = json!({"name": "c", "lables": {}});
        assert_eq!(server.post(collection, Some(&root), &misspelt).await.status, 400);
        let selected = server
            .get(&format!("{collection}?label_selector=env=test"), &root)
            .await;
        assert_eq!(
            selected.json()["items"].as_array().unwrap().len(),
            1,
            "{}",
            selected.text
        );

        let path = format!("{collection}/a");
        assert_eq!(patch(&path, json!({"labels": {"team": "x"}})).await.status, 200);
        assert_eq!(patch(&path, json!({"labels": {"a b": "x"}})).await.status, 400);
        let labels = server.get(&path, &root).await.json()["labels"].take();
        assert_eq!(labels, json!({"env": "test", "team": "x"}));
    }

    // A move keeps the labels, and a change of labels moves nothing.
    let folder = json!({"name": "prod"});
    server
        .post("/v1/organisations/default/folders", Some(&root), &folder)
        .await;
    let moved = patch("/v1/projects/a", json!({"folder": "prod"})).await;
    assert_eq!(moved.str("/labels/team"), "x");
    let labeled = patch("/v1/projects/a", json!({"labels": {"env": null, "team": null}})).await;
    assert_eq!(labeled.str("/folder"), "prod");
    assert_eq!(labeled.json().get("labels"), None);
    let both = json!({"labels": {}, "folder": null});
    assert_eq!(patch("/v1/projects/a", both).await.status, 400);
}
