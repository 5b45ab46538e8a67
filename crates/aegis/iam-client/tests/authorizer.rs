//! Tests of the authorizer and its axum extractors against an in-memory policy: who is allowed, and which
//! errors the others get.
//!
//! A caller who can see a project but lacks the permission gets `Denied::Forbidden` (403). A caller without
//! any role on the project gets `Denied::Invisible` (404).

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use std::time::{Duration, SystemTime};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::routing::get;
use hearth_service::error::ApiError;
use hearth_service::tls::PeerIdentity;
use hearth_types::Name;
use iam_client::testing::{DOMAIN, ISSUER, TestWorld};
use iam_client::{
    Actor, Authenticated, AuthnError, Authorizer, AuthorizerConfig, Denied, Node, OpContext, ResourceRef,
    Role, Snapshot,
};
use tower::ServiceExt as _;

/// Two projects and the tokens of three users. The viewer and the operator have roles on the project `here`;
/// the outsider has a role only on `there`.
struct Fixture {
    world: TestWorld,
    authorizer: Authorizer,
    viewer: String,
    operator: String,
    outsider: String,
}

fn setup() -> Fixture {
    let world = TestWorld::new().unwrap();
    let main_project = world.project("here").unwrap();
    let other_project = world.project("there").unwrap();
    let viewer = world.user("vera").unwrap();
    let operator = world.user("otto").unwrap();
    let outsider = world.user("sten").unwrap();
    world.bind(viewer, Role::Viewer, Node::Project(main_project));
    world.bind(operator, Role::Operator, Node::Project(main_project));
    world.bind(outsider, Role::Operator, Node::Project(other_project));
    Fixture {
        viewer: world.token(viewer).unwrap(),
        operator: world.token(operator).unwrap(),
        outsider: world.token(outsider).unwrap(),
        authorizer: world.authorizer(),
        world,
    }
}

impl Fixture {
    fn actor(&self, token: &str) -> Actor {
        self.authorizer.authenticate(token, SystemTime::now()).unwrap()
    }
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

#[test]
fn viewer_reads_operator_writes_and_outsider_sees_nothing() {
    let fixture = setup();
    let project = fixture.authorizer.project(&name("here")).unwrap();
    let resource = ResourceRef::Child {
        project: project.id,
        kind: "vm",
        id: "web".to_owned(),
    };
    let check = |token: &str, action| {
        fixture
            .authorizer
            .check(&fixture.actor(token), action, &resource)
            .map(|_| ())
    };
    let forbidden = |action: &str| {
        Err(Denied::Forbidden {
            action: action.to_owned(),
        })
    };

    assert_eq!(check(&fixture.viewer, "vmc.vm.get"), Ok(()));
    assert_eq!(
        check(&fixture.viewer, "vmc.vm.create"),
        forbidden("vmc.vm.create")
    );
    assert_eq!(check(&fixture.operator, "vmc.vm.create"), Ok(()));
    assert_eq!(
        check(&fixture.operator, "iam.binding.create"),
        forbidden("iam.binding.create")
    );
    assert_eq!(check(&fixture.outsider, "vmc.vm.get"), Err(Denied::Invisible));
    assert_eq!(check(&fixture.outsider, "vmc.vm.create"), Err(Denied::Invisible));

    let visible = |token: &str| -> Vec<String> {
        fixture
            .authorizer
            .projects_visible_to(&fixture.actor(token))
            .into_iter()
            .map(|p| p.name.to_string())
            .collect()
    };
    assert_eq!(visible(&fixture.viewer), ["here"]);
    assert_eq!(visible(&fixture.outsider), ["there"]);
}

#[test]
fn an_invisible_project_looks_like_one_that_does_not_exist() {
    let fixture = setup();
    let outsider = fixture.actor(&fixture.outsider);
    let check_error = |project: &str| {
        fixture
            .authorizer
            .check_project(&outsider, "vmc.vm.list", &name(project))
            .unwrap_err()
    };
    let invisible = check_error("here");
    let missing = check_error("nowhere");
    assert_eq!(invisible.kind, missing.kind);
    assert_eq!(
        invisible.to_string().replace("`here`", "X"),
        missing.to_string().replace("`nowhere`", "X")
    );
}

/// Any server that embeds the authorizer accepts an API key in place of a token, and detects its expiry or
/// revocation locally.
#[test]
fn an_api_key_honours_its_restriction_expiry_and_revocation() {
    let world = TestWorld::new().unwrap();
    let project = world.project("here").unwrap();
    let user = world.user("otto").unwrap();
    world.bind(user, Role::Operator, Node::Project(project));
    let authorizer = world.authorizer();
    let start = SystemTime::UNIX_EPOCH;
    let lifetime = Duration::from_secs(1000);
    let viewer_only = iam_client::Cap {
        role: Role::Viewer.into(),
        node: Node::Project(project),
    };
    let expires_s = lifetime.as_secs();
    let (key_id, key) = world.api_key(user, None, expires_s).unwrap();
    let (_, restricted_key) = world.api_key(user, Some(viewer_only), expires_s).unwrap();

    // Both keys act as their owner, but the restricted key can only read.
    let resource = ResourceRef::Project(project);
    let is_allowed = |key: &str, action| {
        let actor = authorizer.authenticate(key, start).unwrap();
        assert_eq!(actor.name(), "otto");
        authorizer.check(&actor, action, &resource).is_ok()
    };
    assert!(is_allowed(&key, "vmc.vm.start"));
    assert!(is_allowed(&key, "vmc.vm.get"));
    assert!(!is_allowed(&restricted_key, "vmc.vm.start"));
    assert!(is_allowed(&restricted_key, "vmc.vm.get"));

    // The key expires at the end of its lifetime.
    let is_rejected = |key: &str, at| authorizer.authenticate(key, at) == Err(AuthnError::Key);
    assert!(!is_rejected(&key, start + lifetime - Duration::from_secs(1)));
    assert!(is_rejected(&key, start + lifetime));

    // A key contains its ID and ends with its secret. The key is rejected if either is wrong.
    let wrong_ending = if key.ends_with('A') { "BA" } else { "AA" };
    let with_wrong_secret = key[..key.len() - wrong_ending.len()].to_owned() + wrong_ending;
    assert!(authorizer.authenticate(&with_wrong_secret, start).is_err());
    let with_wrong_id = key.replace(&key_id.to_string(), "nothing");
    assert!(is_rejected(&with_wrong_id, start));

    // Revoking affects one key, and disabling the owner affects all.
    world.revoke_api_key(key_id);
    assert!(is_rejected(&key, start));
    assert!(!is_rejected(&restricted_key, start));
    world.disable(user, "otto").unwrap();
    assert!(is_rejected(&restricted_key, start));
}

#[test]
fn disabling_and_unbinding_take_effect_immediately() {
    let world = TestWorld::new().unwrap();
    let project = world.project("here").unwrap();
    let user = world.user("otto").unwrap();
    let binding = world.bind(user, Role::Operator, Node::Project(project));
    let authorizer = world.authorizer();
    let token = world.token(user).unwrap();
    let actor = authorizer.authenticate(&token, SystemTime::now()).unwrap();
    let resource = ResourceRef::Project(project);
    assert!(authorizer.check(&actor, "vmc.vm.create", &resource).is_ok());

    world.unbind(binding);
    assert_eq!(
        authorizer.check(&actor, "vmc.vm.create", &resource),
        Err(Denied::Invisible)
    );

    world.disable(user, "otto").unwrap();
    assert_eq!(
        authorizer.authenticate(&token, SystemTime::now()),
        Err(AuthnError::Revoked)
    );

    // An actor that authenticated before its user was disabled loses all permissions, even new ones.
    world.bind(user, Role::Admin, Node::Root);
    assert_ne!(
        authorizer.check(&actor, "vmc.vm.create", &resource).map(|_| ()),
        Ok(())
    );
}

#[test]
fn a_stale_snapshot_rejects_writes_before_reads() {
    let config = || AuthorizerConfig::new(ISSUER, DOMAIN);
    let root = PeerIdentity {
        trust_domain: DOMAIN.to_owned(),
        path: "operator/root".to_owned(),
    };
    // The greatest age of the policy snapshot at which writes and reads are still allowed.
    let write_limit_s = 5;
    let read_limit_s = 60;
    for (age_s, allows_writes, allows_reads) in [
        (0, true, true),
        (write_limit_s, true, true),
        (write_limit_s + 1, false, true),
        (read_limit_s, false, true),
        (read_limit_s + 1, false, false),
    ] {
        let authorizer = Authorizer::from_snapshot(config(), Snapshot::empty(), Duration::from_secs(age_s));
        let actor = authorizer.authenticate_peer(&root).unwrap();
        let check = |action| authorizer.check(&actor, action, &ResourceRef::Root);
        let write_action = "vmc.image.import";
        let read_action = "vmc.node.list";
        for (action, should_allow) in [(write_action, allows_writes), (read_action, allows_reads)] {
            let expected_denial = if should_allow { None } else { Some(Denied::Stale) };
            assert_eq!(check(action).err(), expected_denial, "{action} at {age_s} s");
        }

        // Once reads are refused, authentication fails as stale before it looks at the token.
        let outcome = authorizer.authenticate("x", SystemTime::now());
        let is_refused_as_stale = outcome == Err(AuthnError::Stale);
        assert_eq!(is_refused_as_stale, !allows_reads);
    }
    assert_eq!(
        hearth_service::error::http_status(ApiError::from(Denied::Stale).kind),
        StatusCode::SERVICE_UNAVAILABLE
    );
}

#[test]
fn certificates_authenticate_by_trust_domain_and_workload_kind() {
    let fixture = setup();
    let peer = |domain: &str, path: &str| {
        fixture.authorizer.authenticate_peer(&PeerIdentity {
            trust_domain: domain.to_owned(),
            path: path.to_owned(),
        })
    };
    let node = peer(DOMAIN, "node/node01").unwrap();
    assert_eq!(node.node(), Some(&name("node01")));
    assert!(!node.is_service("node01"));
    assert!(peer(DOMAIN, "service/flashdns").unwrap().is_service("flashdns"));
    assert_eq!(peer("evil.test", "service/flashdns"), Err(AuthnError::Peer));
    assert_eq!(peer(DOMAIN, "user/ada"), Err(AuthnError::Peer));
    // A service has no implicit permissions on users' resources.
    let project = fixture.authorizer.project(&name("here")).unwrap();
    let flashdns = peer(DOMAIN, "service/flashdns").unwrap();
    assert!(
        fixture
            .authorizer
            .check(&flashdns, "vmc.vm.get", &ResourceRef::Project(project.id))
            .is_err()
    );
}

async fn caller_name(Authenticated(actor): Authenticated) -> String {
    actor.name().to_owned()
}

async fn create(context: OpContext) -> Result<String, ApiError> {
    let (project, _) = context
        .authorizer()
        .check_project(context.actor(), "vmc.vm.create", &name("here"))?;
    Ok(project.name.to_string())
}

fn app(fixture: &Fixture) -> Router {
    Router::new()
        .route("/who", get(caller_name))
        .route("/create", get(create))
        .with_state(fixture.authorizer.clone())
}

struct TestResponse {
    status: StatusCode,
    body: String,
    /// Whether the response has a `WWW-Authenticate` header.
    has_challenge: bool,
}

/// Sends a GET request. `peer` is the identity in the client certificate, such as `service/flashdns`.
async fn send(fixture: &Fixture, path: &str, headers: &[(&str, &str)], peer: Option<&str>) -> TestResponse {
    let mut request = Request::get(path);
    for (key, value) in headers {
        request = request.header(*key, *value);
    }
    let mut request = request.body(Body::empty()).unwrap();
    if let Some(path) = peer {
        request.extensions_mut().insert(PeerIdentity {
            trust_domain: DOMAIN.to_owned(),
            path: path.to_owned(),
        });
    }
    let response = app(fixture).oneshot(request).await.unwrap();
    let status = response.status();
    let has_challenge = response.headers().contains_key("www-authenticate");
    let body = to_bytes(response.into_body(), 10_000).await.unwrap();
    TestResponse {
        status,
        body: String::from_utf8(body.to_vec()).unwrap(),
        has_challenge,
    }
}

#[tokio::test]
async fn invalid_credentials_are_rejected_with_401() {
    let fixture = setup();
    let valid = format!("Bearer {}", fixture.viewer);
    let hour_ago = SystemTime::now() - Duration::from_secs(3600);
    let user = fixture.world.user("late").unwrap();
    let expired = format!("Bearer {}", fixture.world.token_at(user, hour_ago).unwrap());
    let tabbed = format!("Bearer\t{}", fixture.viewer);
    let double_space = format!("Bearer  {}", fixture.viewer);
    let invalid_headers: [&[(&str, &str)]; 9] = [
        &[],
        &[("authorization", "")],
        &[("authorization", "Bearer")],
        &[("authorization", "Bearer ")],
        &[("authorization", "Basic YTpi")],
        &[("authorization", &expired)],
        &[("authorization", &tabbed)],
        &[("authorization", &double_space)],
        // Two headers are rejected even if both are valid.
        &[("authorization", &valid), ("authorization", &valid)],
    ];
    for headers in invalid_headers {
        let TestResponse {
            status,
            body,
            has_challenge,
        } = send(&fixture, "/who", headers, None).await;
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{headers:?}");
        assert!(has_challenge, "{headers:?}");
        assert!(body.contains("\"kind\":\"unauthenticated\""), "{body}");
    }

    // An invalid token is rejected even if the certificate is valid.
    let peer = Some("service/flashdns");
    let response = send(&fixture, "/who", &[("authorization", "Bearer x.y.z")], peer).await;
    assert_eq!(response.status, StatusCode::UNAUTHORIZED);

    // The scheme is case-insensitive.
    for header in [&valid, &valid.replace("Bearer", "bearer")] {
        let response = send(&fixture, "/who", &[("authorization", header)], None).await;
        assert_eq!(response.body, "vera");
    }

    // The certificate identifies the caller only if there is no token.
    let response = send(&fixture, "/who", &[], peer).await;
    assert_eq!(response.body, "service/flashdns");
    let response = send(&fixture, "/who", &[("authorization", &valid)], peer).await;
    assert_eq!(response.body, "vera");
}

#[tokio::test]
async fn handler_returns_200_403_or_404_depending_on_access() {
    let fixture = setup();
    for (token, expected) in [
        (&fixture.operator, StatusCode::OK),
        (&fixture.viewer, StatusCode::FORBIDDEN),
        (&fixture.outsider, StatusCode::NOT_FOUND),
    ] {
        let header = format!("Bearer {token}");
        let TestResponse { status, body, .. } =
            send(&fixture, "/create", &[("authorization", &header)], None).await;
        assert_eq!(status, expected, "{body}");
    }
}

#[tokio::test]
async fn at_least_waits_for_the_revision_or_times_out() {
    let fixture = setup();
    let next_revision = fixture.authorizer.revision() + 1;
    let short_wait = Duration::from_millis(20);

    // The wait is pending while the policy is unchanged.
    let waiting = fixture
        .authorizer
        .wait_for_revision(next_revision, Duration::from_secs(10));
    tokio::pin!(waiting);
    assert!(tokio::time::timeout(short_wait, waiting.as_mut()).await.is_err());

    // Adding a user creates the next revision.
    fixture.world.user("next").unwrap();
    assert_eq!(waiting.await, Ok(()));

    // Nothing creates the revision after that.
    let outcome = fixture
        .authorizer
        .wait_for_revision(next_revision + 1, short_wait)
        .await;
    assert_eq!(outcome, Err(Denied::Stale));
}
