//! A TSIG key has no more permissions than the credential that created it (its source). It stops working when
//! that credential is revoked or its owner loses access.

use iam_client::{Cap, Node, Role, records::project_key};
use serde_json::{Value, json};
use test_env::wait;

use super::{ZoneFixture, powerdns_api_key};

const ZONE: &str = "r.hearth.internal";

impl ZoneFixture {
    fn can_update(&self, key: &str, zone: &str) -> bool {
        self.update(key, &format!("zone {zone}\nupdate add www.{zone} 60 A 192.0.2.1"))
            .is_empty()
    }

    fn can_transfer(&self, key: &str, zone: &str) -> bool {
        self.server.dig(&["-y", key, zone, "AXFR"]).text.contains("SOA")
    }

    async fn powerdns_status(&self, key: &str, request: &str, body: Value) -> u16 {
        let (method, path) = request.split_once(' ').unwrap();
        let url = format!("https://{}/api/v1/servers/localhost/{path}", self.server.api);
        let request = self.env.pki.browser().request(method.parse().unwrap(), url);
        let request = request
            .header("x-api-key", powerdns_api_key(key))
            .body(body.to_string());
        request.send().await.unwrap().status().as_u16()
    }

    async fn is_revoked(&self, name: &str) -> bool {
        self.call("root", &format!("GET /v1/keys/{name}"), Value::Null, 200)
            .await["revoked"]
            == true
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_inherits_the_limit_of_its_source_and_is_revoked_with_it() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };
    let node = Node::Project(fixture.iam.project("r").unwrap());
    let [ada, nobody] = ["ada", "nobody"].map(|name| fixture.iam.user(name).unwrap());
    fixture.iam.bind(ada, Role::Admin, Node::Root);
    let api_key = |role: Role| {
        let cap = Cap {
            role: role.into(),
            node,
        };
        let never_expires = u64::MAX;
        fixture.iam.api_key(ada, Some(cap), never_expires).unwrap()
    };
    let (_, viewer_secret) = api_key(Role::Viewer);
    let (operator_key_id, operator_secret) = api_key(Role::Operator);
    fixture.tokens.extend([
        ("viewer", viewer_secret),
        ("operator", operator_secret),
        ("ada", fixture.iam.dns_keys_token(ada).unwrap()),
        ("ordinary", fixture.iam.token(ada).unwrap()),
        ("nobody", fixture.iam.dns_keys_token(nobody).unwrap()),
    ]);

    // Ada is a cluster administrator, but her API keys are capped to one role in project `r`.
    let viewer_key = fixture.create_key("viewer", json!({"name": "reads"})).await;
    let operator_key = fixture.create_key("operator", json!({"name": "writes"})).await;
    let admin_key = fixture.create_key("ada", json!({"name": "own"})).await;
    assert!(!fixture.can_update(&viewer_key, ZONE));
    assert!(
        fixture.can_update(&operator_key, ZONE) && !fixture.can_update(&operator_key, "p.hearth.internal")
    );
    fixture
        .call("nobody", "POST /v1/keys", json!({"name": "k"}), 403)
        .await;

    // The CLI of release 2da93797 creates keys with an ordinary session token, which must keep working.
    let session_key = fixture
        .create_key("ordinary", json!({"name": "of-session"}))
        .await;
    assert!(fixture.can_update(&session_key, ZONE));
    check_capped_credential_cannot_delete_keys(&fixture, &viewer_key).await;
    check_child_key_is_revoked_with_its_parent(&fixture, &viewer_key).await;

    // Revoking an API key revokes the TSIG keys that it created.
    fixture.iam.revoke_api_key(operator_key_id);
    assert!(!fixture.can_update(&operator_key, ZONE));
    assert_eq!(
        fixture
            .powerdns_status(&operator_key, "GET zones", Value::Null)
            .await,
        401
    );
    check_missing_source_is_added(&fixture).await;
    assert!(fixture.can_update(&admin_key, "p.hearth.internal"));
    fixture.iam.revoke_credentials(ada, "ada").unwrap();
    assert!(!fixture.can_update(&admin_key, ZONE));
    assert!(!fixture.can_update(&session_key, "p.hearth.internal"));
    check_strict_server_refuses_session_tokens(&mut fixture).await;
    fixture.server.stop().await;
}

/// A capped credential cannot delete its owner's other keys.
async fn check_capped_credential_cannot_delete_keys(fixture: &ZoneFixture, viewer_key: &str) {
    fixture
        .call("viewer", "DELETE /v1/keys/own", Value::Null, 403)
        .await;
    assert_eq!(
        fixture
            .powerdns_status(viewer_key, "DELETE tsigkeys/own.", Value::Null)
            .await,
        403
    );
}

/// A key that was created with another TSIG key is revoked with that key.
async fn check_child_key_is_revoked_with_its_parent(fixture: &ZoneFixture, viewer_key: &str) {
    let child = json!({"name": "child", "algorithm": "hmac-sha256"});
    assert_eq!(
        fixture.powerdns_status(viewer_key, "POST tsigkeys", child).await,
        201
    );
    assert!(!fixture.is_revoked("child").await);
    fixture
        .call("viewer", "DELETE /v1/keys/reads", Value::Null, 204)
        .await;
    assert!(fixture.is_revoked("child").await);
}

/// Simulates a key from an earlier release, which stored no source. The server adds the missing source.
async fn check_missing_source_is_added(fixture: &ZoneFixture) {
    let source = "/flashdns/v1/keysources/own.";
    fixture.env.store.delete(source).await.unwrap();
    wait::until_async("the key has a source", crate::common::WAIT_TIMEOUT, async || {
        fixture.env.store.get(source).await.unwrap()
    })
    .await;
}

/// With `keys_need_credentials_token`, an ordinary session token cannot create keys.
async fn check_strict_server_refuses_session_tokens(fixture: &mut ZoneFixture) {
    fixture.config.flashdns.keys_need_credentials_token = true;
    let strict_server = fixture.start_second_server().await;
    std::mem::replace(&mut fixture.server, strict_server).stop().await;
    let eve = fixture.iam.user("eve").unwrap();
    fixture.iam.bind(eve, Role::Admin, Node::Root);
    fixture.tokens.extend([
        ("session", fixture.iam.token(eve).unwrap()),
        ("eve", fixture.iam.dns_keys_token(eve).unwrap()),
    ]);
    fixture
        .call("session", "POST /v1/keys", json!({"name": "k"}), 401)
        .await;
    fixture.create_key("eve", json!({"name": "k"})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_key_stops_working_without_its_owners_access_or_its_project() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };
    let project = fixture.iam.project("r").unwrap();
    let ada = fixture.iam.user("ada").unwrap();
    let binding = fixture.iam.bind(ada, Role::Admin, Node::Project(project));
    fixture
        .tokens
        .push(("ada", fixture.iam.dns_keys_token(ada).unwrap()));
    let request = |name| json!({"name": name, "project": "r", "transfer": true});
    let ada_key = fixture.create_key("ada", request("a")).await;
    let root_key = fixture.create_key("root", request("b")).await;
    let listed_key = fixture.create_key("ada", json!({"name": "listed"})).await;
    fixture
        .create_zone(
            "ada",
            json!({"name": "example.org", "options": {"transfer_keys": ["listed"]}}),
        )
        .await;

    // Ada's keys stop working when she loses her role or is disabled.
    let allowed = || {
        [
            fixture.can_transfer(&ada_key, ZONE),
            fixture.can_transfer(&listed_key, "example.org"),
        ]
    };
    assert_eq!(allowed(), [true; 2]);
    fixture.iam.unbind(binding);
    assert_eq!(allowed(), [false; 2]);
    fixture.iam.bind(ada, Role::Admin, Node::Project(project));
    fixture.iam.disable(ada, "ada").unwrap();
    assert_eq!(allowed(), [false; 2]);

    // A project's key does not work in a later project of the same name.
    assert!(fixture.can_transfer(&root_key, ZONE));
    let authorizer = fixture.iam.authorizer();
    // Delete the project's record, then create the project again.
    authorizer.apply(authorizer.revision() + 1, [(project_key(project).as_str(), None)]);
    fixture.iam.project("r").unwrap();
    assert!(!fixture.can_transfer(&root_key, ZONE));
    fixture.server.stop().await;
}
