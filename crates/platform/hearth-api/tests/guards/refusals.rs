//! Tests of who may receive a replayed response, and of how many streams a tenant may hold open.

use super::{ADA, BOB, PUT_THING, ROOT, Service};

#[tokio::test(flavor = "multi_thread")]
async fn a_response_is_replayed_only_for_the_same_request_of_a_valid_caller() {
    let service = Service::start().await;
    // Every request carries the same idempotency key.
    let send = async |request_line: &str| service.send(ADA, request_line, Some("k"), "1").await;
    assert_eq!(send(PUT_THING).await.status(), 200);
    assert!(
        send(PUT_THING)
            .await
            .headers()
            .contains_key("idempotent-replayed")
    );
    // The key cannot be reused for another path.
    assert_eq!(send("PUT /v1/projects/shop/things/b").await.status(), 409);
    assert_eq!(send("PUT /v1/projects/other/things/a").await.status(), 409);

    service
        .world
        .revoke_credentials(service.users[ADA].id, "ada")
        .unwrap();
    assert_eq!(send(PUT_THING).await.status(), 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_at_its_stream_limit_does_not_block_other_tenants() {
    let service = Service::start().await;
    let open = async |user| service.send(user, "GET /v1/file", None, "").await;
    // The limit is 256 streams, and the administrator is exempt.
    for (user, status_at_limit) in [(ADA, 429), (ROOT, 200)] {
        let open_responses = futures::future::join_all((0..256).map(|_| open(user))).await;
        assert!(open_responses.iter().all(|response| response.status() == 200));
        assert_eq!(open(user).await.status(), status_at_limit);
        assert_eq!(open(BOB).await.status(), 200);
    }
}
