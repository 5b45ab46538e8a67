//! Tests the route on which a server offers a directory target to the other servers.

use reqwest::StatusCode;

use super::{Fixture, MIB};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_server_uses_a_repository_through_another_one() {
    let fixture = Fixture::start().await;
    let key_file = std::fs::read(fixture.repository.join("repository.json")).unwrap();
    let key_file: serde_json::Value = serde_json::from_slice(&key_file).unwrap();
    let id = key_file["id"].as_str().unwrap();
    // An incompressible chunk of the largest size.
    let chunk = vec![7; 4 * MIB + 100];
    let put = async |caller: &str, repository: &str, name: &str, body: &[u8]| {
        let url = format!(
            "https://{}/internal/backup-repositories/{repository}/put",
            fixture.server.endpoint()
        );
        let request = fixture.cluster.http_client_as(caller).post(url);
        let query = [
            ("directory", fixture.repository.to_str().unwrap()),
            ("name", name),
        ];
        request
            .query(&query)
            .body(body.to_vec())
            .send()
            .await
            .unwrap()
            .status()
    };
    let server = "service/plasmavmc";

    assert_eq!(
        put("node/node01", id, "chunks/00/a", b"a").await,
        StatusCode::FORBIDDEN
    );
    assert_eq!(
        put(server, "another", "chunks/00/a", b"a").await,
        StatusCode::CONFLICT
    );
    assert_eq!(put(server, id, "../outside", b"a").await, StatusCode::BAD_REQUEST);
    assert!(fixture.chunks().is_empty());

    assert_eq!(put(server, id, "chunks/00/a", &chunk).await, StatusCode::OK);
    assert!(std::fs::read(fixture.repository.join("chunks/00/a")).unwrap() == chunk);
}
