//! A TSIG key has no more permissions than the credential that created it (its source). It stops working when
//! that credential is revoked or its owner loses access.
//!
//! A source is a session token, an API key or another TSIG key. An API key can be capped to one role in one
//! project. The fixture's requests select a bearer token by its label in `fixture.tokens`, and the last
//! argument of `call` is the expected HTTP status. The label `root` stands for the cluster's administrator.

use iam_client::{Cap, Node, Role, records::project_key};
use serde_json::{Value, json};
use test_env::wait;

use super::{ZoneFixture, powerdns_api_key};

/// The zone of the project `r`, which each test creates.
const ZONE: &str = "r.hearth.internal";
/// The zone of the project `p`, which the fixture creates.
const OTHER_PROJECT_ZONE: &str = "p.hearth.internal";

impl ZoneFixture {
    fn can_update(&self, key: &str, zone: &str) -> bool {
        let errors = self.update(key, &format!("zone {zone}\nupdate add www.{zone} 60 A 192.0.2.1"));
        errors.is_empty()
    }

    fn can_transfer(&self, key: &str, zone: &str) -> bool {
        self.server.dig(&["-y", key, zone, "AXFR"]).text.contains("SOA")
    }

    /// Sends `METHOD PATH` to the PowerDNS-compatible API, which accepts the TSIG key `key` as a credential.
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
        let key = self
            .call("root", &format!("GET /v1/keys/{name}"), Value::Null, 200)
            .await;
        key["revoked"] == true
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_inherits_the_limit_of_its_source_and_is_revoked_with_it() {
    let Some(mut fixture) = ZoneFixture::new().await else {
        return;
    };

    // Ada is a cluster administrator, but her API keys are capped to one role in project `r`. The user
    // `nobody` has no role.
    let project = Node::Project(fixture.iam.project("r").unwrap());
    let [ada, nobody] = ["ada", "nobody"].map(|name| fixture.iam.user(name).unwrap());
    fixture.iam.bind(ada, Role::Admin, Node::Root);
    let capped_api_key = |role: Role| {
        let cap = Cap {
            role: role.into(),
            node: project,
        };
        let never_expires = u64::MAX;
        fixture.iam.api_key(ada, Some(cap), never_expires).unwrap()
    };
    let (_, viewer_api_key) = capped_api_key(Role::Viewer);
    let (operator_api_key_id, operator_api_key) = capped_api_key(Role::Operator);
    // All but the last are Ada's credentials. A `dns_keys_token` is issued specifically to create TSIG keys.
    fixture.tokens.extend([
        ("viewer", viewer_api_key),
        ("operator", operator_api_key),
        ("admin", fixture.iam.dns_keys_token(ada).unwrap()),
        ("session", fixture.iam.token(ada).unwrap()),
        ("nobody", fixture.iam.dns_keys_token(nobody).unwrap()),
    ]);

    // A TSIG key can do only what its source can do. Each key is named after its source.
    let viewer_key = fixture.create_key("viewer", json!({"name": "viewer"})).await;
    let operator_key = fixture.create_key("operator", json!({"name": "operator"})).await;
    let admin_key = fixture.create_key("admin", json!({"name": "admin"})).await;
    assert!(!fixture.can_update(&viewer_key, ZONE));
    assert!(fixture.can_update(&operator_key, ZONE));
    assert!(!fixture.can_update(&operator_key, OTHER_PROJECT_ZONE));
    fixture
        .call("nobody", "POST /v1/keys", json!({"name": "k"}), 403)
        .await;

    // The CLI of an earlier release (commit 2da93797) creates keys with an ordinary session token, which must
    // keep working.
    let session_key = fixture.create_key("session", json!({"name": "session"})).await;
    assert!(fixture.can_update(&session_key, ZONE));

    check_capped_credential_cannot_delete_keys(&fixture, &viewer_key).await;
    check_child_key_is_revoked_with_its_parent(&fixture, &viewer_key).await;

    // Revoking an API key revokes the TSIG keys that it created.
    fixture.iam.revoke_api_key(operator_api_key_id);
    assert!(!fixture.can_update(&operator_key, ZONE));
    assert_eq!(
        fixture
            .powerdns_status(&operator_key, "GET zones", Value::Null)
            .await,
        401
    );

    // A key whose source the server had to add afterwards keeps working.
    check_missing_source_is_added(&fixture).await;
    assert!(fixture.can_update(&admin_key, OTHER_PROJECT_ZONE));

    // Revoking Ada's credentials, as a change of her password does, revokes that key and her session's key.
    fixture.iam.revoke_credentials(ada, "ada").unwrap();
    assert!(!fixture.can_update(&admin_key, ZONE));
    assert!(!fixture.can_update(&session_key, OTHER_PROJECT_ZONE));

    check_strict_server_refuses_session_tokens(&mut fixture).await;
    fixture.server.stop().await;
}

/// Neither the capped API key `viewer` nor its TSIG key can delete their owner's TSIG key `admin`.
async fn check_capped_credential_cannot_delete_keys(fixture: &ZoneFixture, viewer_key: &str) {
    fixture
        .call("viewer", "DELETE /v1/keys/admin", Value::Null, 403)
        .await;
    assert_eq!(
        fixture
            .powerdns_status(viewer_key, "DELETE tsigkeys/admin.", Value::Null)
            .await,
        403
    );
}

/// A TSIG key that was created with `viewer_key` is revoked when `viewer_key` is deleted.
async fn check_child_key_is_revoked_with_its_parent(fixture: &ZoneFixture, viewer_key: &str) {
    let child = json!({"name": "child", "algorithm": "hmac-sha256"});
    assert_eq!(
        fixture.powerdns_status(viewer_key, "POST tsigkeys", child).await,
        201
    );
    assert!(!fixture.is_revoked("child").await);
    fixture
        .call("viewer", "DELETE /v1/keys/viewer", Value::Null, 204)
        .await;
    assert!(fixture.is_revoked("child").await);
}

/// Earlier releases stored no source for a key. Simulates that for the key `admin`, and waits until the
/// server has added the missing source.
async fn check_missing_source_is_added(fixture: &ZoneFixture) {
    let source = "/flashdns/v1/keysources/admin.";
    fixture.env.store.delete(source).await.unwrap();
    wait::until_async("the key has a source", crate::common::WAIT_TIMEOUT, async || {
        fixture.env.store.get(source).await.unwrap()
    })
    .await;
}

/// With `keys_need_credentials_token`, an ordinary session token cannot create keys, but a `dns_keys_token`
/// can.
async fn check_strict_server_refuses_session_tokens(fixture: &mut ZoneFixture) {
    fixture.config.flashdns.keys_need_credentials_token = true;
    let strict_server = fixture.start_second_server().await;
    let lenient_server = std::mem::replace(&mut fixture.server, strict_server);
    lenient_server.stop().await;

    let eve = fixture.iam.user("eve").unwrap();
    fixture.iam.bind(eve, Role::Admin, Node::Root);
    fixture.tokens.extend([
        ("eve-session", fixture.iam.token(eve).unwrap()),
        ("eve", fixture.iam.dns_keys_token(eve).unwrap()),
    ]);
    fixture
        .call("eve-session", "POST /v1/keys", json!({"name": "k"}), 401)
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

    // `ada_key` and `root_key` may transfer the project's zones. Ada's `listed_key` may transfer only the
    // zone that lists it.
    let project_transfer_key = |name| json!({"name": name, "project": "r", "transfer": true});
    let ada_key = fixture.create_key("ada", project_transfer_key("a")).await;
    let root_key = fixture.create_key("root", project_transfer_key("b")).await;
    let listed_key = fixture.create_key("ada", json!({"name": "listed"})).await;
    fixture
        .create_zone(
            "ada",
            json!({"name": "example.org", "options": {"transfer_keys": ["listed"]}}),
        )
        .await;

    // Ada's keys stop working when she loses her role or is disabled.
    let adas_keys_can_transfer = || {
        [
            fixture.can_transfer(&ada_key, ZONE),
            fixture.can_transfer(&listed_key, "example.org"),
        ]
    };
    assert_eq!(adas_keys_can_transfer(), [true; 2]);
    fixture.iam.unbind(binding);
    assert_eq!(adas_keys_can_transfer(), [false; 2]);
    fixture.iam.bind(ada, Role::Admin, Node::Project(project));
    fixture.iam.disable(ada, "ada").unwrap();
    assert_eq!(adas_keys_can_transfer(), [false; 2]);

    // A project's key does not work in a later project of the same name.
    assert!(fixture.can_transfer(&root_key, ZONE));
    let authorizer = fixture.iam.authorizer();
    // Delete the project's record by applying a change without a value, then create the project again.
    let project_record_key = project_key(project);
    authorizer.apply(authorizer.revision() + 1, [(project_record_key.as_str(), None)]);
    fixture.iam.project("r").unwrap();
    assert!(!fixture.can_transfer(&root_key, ZONE));
    fixture.server.stop().await;
}
