//! Tests of who may receive a replayed response, and of how many streams a tenant may hold open.

use super::{ADA, BOB, PUT, ROOT, Service};

#[tokio::test(flavor = "multi_thread")]
async fn a_response_is_replayed_only_for_the_same_request_of_a_valid_caller() {
    let service = Service::start().await;
    let send = async |line: &str| service.send(ADA, line, Some("k"), "1").await;
    assert_eq!(send(PUT).await.status(), 200);
    assert!(send(PUT).await.headers().contains_key("idempotent-replayed"));
    assert_eq!(send("PUT /v1/projects/shop/things/b").await.status(), 409);
    assert_eq!(send("PUT /v1/projects/other/things/a").await.status(), 409);

    service
        .world
        .revoke_credentials(service.users[ADA].0, "ada")
        .unwrap();
    assert_eq!(send(PUT).await.status(), 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_at_its_limit_of_streams_holds_up_nobody_else() {
    let service = Service::start().await;
    let open = async |user| service.send(user, "GET /v1/file", None, "").await;
    for (user, status_at_limit) in [(ADA, 429), (ROOT, 200)] {
        let held = futures::future::join_all((0..256).map(|_| open(user))).await;
        assert!(held.iter().all(|response| response.status() == 200));
        assert_eq!(open(user).await.status(), status_at_limit);
        assert_eq!(open(BOB).await.status(), 200);
    }
}
