//! Runs `tests/permissions.txt` against the router. That file lists the API's requests with the permissions
//! that each needs.

use std::time::{Duration, SystemTime};

use access_test::{Caller, OTHER_PROJECT, PermissionTest, Transport};
use hearth_service::tasks::Tasks;
use hearth_types::PrincipalId;
use serde_json::json;

use crate::common::{Server, bootstrapped, tls};

async fn user_id(server: &Server, token: &str) -> PrincipalId {
    server.get("/v1/whoami", token).await.str("/id").parse().unwrap()
}

#[tokio::test]
async fn every_request_needs_exactly_its_permissions() {
    let (server, root) = bootstrapped().await;
    server.create_project(&root, OTHER_PROJECT).await;
    let token = server.create_user(&root, "caller").await;
    let hour_ago = SystemTime::now() - Duration::from_secs(3600);
    let root_id = user_id(&server, &root).await;
    // A token must carry its user's current revocation counter, which starts at 1.
    let credential_epoch = 1;
    let caller = Caller {
        authorizer: server.aegis.authorizer().clone(),
        user: user_id(&server, &token).await,
        token,
        ordinary_token: server.session_tokens("caller").await.str("/access_token"),
        admin_token: root,
        expired_token: server
            .aegis
            .access_token_at(root_id, credential_epoch, "test", hour_ago)
            .unwrap(),
    };
    // A second Aegis serves as the external identity provider that some requests register.
    let directory = tempfile::tempdir().unwrap();
    let (provider, issuer) = tls::serve(directory.path(), "127.0.0.1", &Tasks::new()).await;

    let mut test = PermissionTest::new("aegis", Transport::router(server.router.clone()), caller);
    test.set_variable("issuer", issuer);
    test.set_variable("issuer_ca", json!(provider.ca_cert));
    test.run().await;
}
