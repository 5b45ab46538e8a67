//! A TSIG key has no more permissions than the credential that created it (its source). It stops working when
//! that credential is revoked or its owner loses access.

use iam_client::{Cap, Node, Role, records::project_key};
use serde_json::{Value, json};
use test_env::wait;

use super::World;

const ZONE: &str = "r.hearth.internal";

impl World {
    fn updates(&self, key: &str, zone: &str) -> bool {
        self.update(key, &format!("zone {zone}\nupdate add www.{zone} 60 A 192.0.2.1"))
            .is_empty()
    }

    fn transfers(&self, key: &str, zone: &str) -> bool {
        self.server.dig(&["-y", key, zone, "AXFR"]).text.contains("SOA")
    }

    async fn powerdns(&self, key: &str, request: &str, body: Value) -> u16 {
        let (method, path) = request.split_once(' ').unwrap();
        let url = format!("https://{}/api/v1/servers/localhost/{path}", self.server.api);
        let request = self.bed.pki.browser().request(method.parse().unwrap(), url);
        let request = request
            .header("x-api-key", key.split_once(':').unwrap().1)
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
async fn a_key_inherits_the_limit_of_its_source_and_ends_with_it() {
    let Some(mut world) = World::new().await else {
        return;
    };
    let node = Node::Project(world.iam.project("r").unwrap());
    let [ada, nobody] = ["ada", "nobody"].map(|name| world.iam.user(name).unwrap());
    world.iam.bind(ada, Role::Admin, Node::Root);
    let api_key = |role: Role| {
        world
            .iam
            .api_key(
                ada,
                Some(Cap {
                    role: role.into(),
                    node,
                }),
                u64::MAX,
            )
            .unwrap()
    };
    let viewer = api_key(Role::Viewer);
    let operator = api_key(Role::Operator);
    world.tokens.extend([
        ("viewer", viewer.1),
        ("operator", operator.1),
        ("ada", world.iam.dns_keys_token(ada).unwrap()),
        ("ordinary", world.iam.token(ada).unwrap()),
        ("nobody", world.iam.dns_keys_token(nobody).unwrap()),
    ]);
    let reads = world.key("viewer", json!({"name": "reads"})).await;
    let writes = world.key("operator", json!({"name": "writes"})).await;
    let own = world.key("ada", json!({"name": "own"})).await;
    assert!(!world.updates(&reads, ZONE));
    assert!(world.updates(&writes, ZONE) && !world.updates(&writes, "p.hearth.internal"));
    world
        .call("nobody", "POST /v1/keys", json!({"name": "k"}), 403)
        .await;
    // The CLI of release 2da93797 creates keys with an ordinary session token, which must keep working.
    let of_session = world.key("ordinary", json!({"name": "of-session"})).await;
    assert!(world.updates(&of_session, ZONE));
    world
        .call("viewer", "DELETE /v1/keys/own", Value::Null, 403)
        .await;
    assert_eq!(
        world.powerdns(&reads, "DELETE tsigkeys/own.", Value::Null).await,
        403
    );

    let child = json!({"name": "child", "algorithm": "hmac-sha256"});
    assert_eq!(world.powerdns(&reads, "POST tsigkeys", child).await, 201);
    assert!(!world.is_revoked("child").await);
    world
        .call("viewer", "DELETE /v1/keys/reads", Value::Null, 204)
        .await;
    assert!(world.is_revoked("child").await);

    world.iam.revoke_api_key(operator.0);
    assert!(!world.updates(&writes, ZONE));
    assert_eq!(world.powerdns(&writes, "GET zones", Value::Null).await, 401);

    // Simulate a key from an earlier release, which stored no source. The server adds the missing source.
    let source = "/flashdns/v1/keysources/own.";
    world.bed.store.delete(source).await.unwrap();
    wait::until_async("the key has a source", crate::common::PATIENCE, async || {
        world.bed.store.get(source).await.unwrap()
    })
    .await;
    assert!(world.updates(&own, "p.hearth.internal"));
    world.iam.revoke_credentials(ada, "ada").unwrap();
    assert!(!world.updates(&own, ZONE));
    assert!(!world.updates(&of_session, "p.hearth.internal"));

    world.config.flashdns.keys_need_credentials_token = true;
    let strict = world.second_server().await;
    std::mem::replace(&mut world.server, strict).stop().await;
    let eve = world.iam.user("eve").unwrap();
    world.iam.bind(eve, Role::Admin, Node::Root);
    world.tokens.extend([
        ("session", world.iam.token(eve).unwrap()),
        ("eve", world.iam.dns_keys_token(eve).unwrap()),
    ]);
    world
        .call("session", "POST /v1/keys", json!({"name": "k"}), 401)
        .await;
    world.key("eve", json!({"name": "k"})).await;
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_key_ends_with_its_owners_access_and_its_project() {
    let Some(mut world) = World::new().await else {
        return;
    };
    let project = world.iam.project("r").unwrap();
    let ada = world.iam.user("ada").unwrap();
    let binding = world.iam.bind(ada, Role::Admin, Node::Project(project));
    world.tokens.push(("ada", world.iam.dns_keys_token(ada).unwrap()));
    let request = |name| json!({"name": name, "project": "r", "transfer": true});
    let of_ada = world.key("ada", request("a")).await;
    let of_root = world.key("root", request("b")).await;
    let listed = world.key("ada", json!({"name": "listed"})).await;
    world
        .create(
            "ada",
            json!({"name": "example.org", "options": {"transfer_keys": ["listed"]}}),
        )
        .await;
    let allowed = || {
        [
            world.transfers(&of_ada, ZONE),
            world.transfers(&listed, "example.org"),
        ]
    };
    assert_eq!(allowed(), [true; 2]);
    world.iam.unbind(binding);
    assert_eq!(allowed(), [false; 2]);
    world.iam.bind(ada, Role::Admin, Node::Project(project));
    world.iam.disable(ada, "ada").unwrap();
    assert_eq!(allowed(), [false; 2]);

    assert!(world.transfers(&of_root, ZONE));
    let authorizer = world.iam.authorizer();
    authorizer.apply(authorizer.revision() + 1, [(project_key(project).as_str(), None)]);
    world.iam.project("r").unwrap();
    assert!(!world.transfers(&of_root, ZONE));
    world.server.stop().await;
}
