//! Tests that anything that outlives a request (an open stream, a stored response, a delegation) is revoked
//! when the caller loses access.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use axum::http::Request;
use hearth_service::error::ErrorKind;
use iam_client::access::RequestAccess;
use iam_client::testing::{DOMAIN, ISSUER, TestWorld};
use iam_client::{
    AuthnError, Authorizer, AuthorizerConfig, Cap, Delegation, MAX_STALE_READ, Node, OpContext, ResourceRef,
    Role, Snapshot, Subject,
};

/// Simulates an open console request that has passed its permission check.
async fn open_stream(world: &TestWorld, token: &str, on: &ResourceRef) -> RequestAccess {
    let access = RequestAccess::default();
    let check = async {
        let actor = world.authorizer().authenticate(token, SystemTime::now()).unwrap();
        let context = OpContext::new(actor, "test", Instant::now(), world.authorizer());
        context.check("vmc.vm.console", on).unwrap();
    };
    access.observe(check).await;
    access
}

/// Returns the error that would close the stream now, or `None` if it may stay open.
async fn end_of(stream: &RequestAccess) -> Option<ErrorKind> {
    let ended = tokio::time::timeout(Duration::ZERO, stream.revoked()).await;
    ended.ok().map(|error| error.kind)
}

#[tokio::test]
async fn a_stream_ends_with_its_permission_its_credential_and_its_project() {
    let world = TestWorld::new().unwrap();
    let project = world.project("shop").unwrap();
    let on = ResourceRef::Project(project);
    let ada = world.user("ada").unwrap();
    let binding = world.bind(ada, Role::Admin, Node::Root);
    let (key_id, key) = world.api_key(ada, None, u64::MAX).unwrap();
    let of_key = open_stream(&world, &key, &on).await;
    let of_token = open_stream(&world, &world.token(ada).unwrap(), &on).await;
    assert_eq!(end_of(&of_key).await, None);

    world.revoke_api_key(key_id);
    assert_eq!(end_of(&of_key).await, Some(ErrorKind::Unauthenticated));
    assert_eq!(end_of(&of_token).await, None);

    world.unbind(binding);
    assert_eq!(end_of(&of_token).await, Some(ErrorKind::PermissionDenied));
    world.bind(ada, Role::Admin, Node::Root);
    assert_eq!(end_of(&of_token).await, None);

    let authorizer = world.authorizer();
    let record = iam_client::records::project_key(project);
    authorizer.apply(authorizer.revision() + 1, [(record.as_str(), None)]);
    assert_eq!(end_of(&of_token).await, Some(ErrorKind::PermissionDenied));
}

/// A stored response is replayed to any caller with the same scope, without a permission check.
#[test]
fn only_equal_credentials_share_idempotency_records() {
    let world = TestWorld::new().unwrap();
    let [ada, bob] = ["ada", "bob"].map(|name| world.user(name).unwrap());
    let scope = |token: String| {
        let request = Request::builder().header("authorization", format!("Bearer {token}"));
        let (parts, ()) = request.body(()).unwrap().into_parts();
        world.authorizer().caller_scope(&parts).unwrap()
    };
    assert_eq!(scope(world.token(ada).unwrap()), scope(world.token(ada).unwrap()));
    let tokens = [
        world.token(ada).unwrap(),
        world.token(bob).unwrap(),
        world.dns_keys_token(ada).unwrap(),
        world.api_key(ada, None, u64::MAX).unwrap().1,
        world.api_key(ada, None, u64::MAX).unwrap().1,
    ];
    let count = tokens.len();
    assert_eq!(BTreeSet::from(tokens.map(scope)).len(), count);
}

#[test]
fn a_delegation_keeps_its_limit_and_needs_a_recent_policy() {
    let world = TestWorld::new().unwrap();
    let authorizer = world.authorizer();
    let ada = world.user("ada").unwrap();
    world.bind(ada, Role::Admin, Node::Root);
    for (role, may) in [(Role::Viewer, false), (Role::Admin, true)] {
        let cap = Cap {
            role: role.into(),
            node: Node::Root,
        };
        let (id, key) = world.api_key(ada, Some(cap), u64::MAX).unwrap();
        let actor = authorizer.authenticate(&key, SystemTime::now()).unwrap();
        let creator = authorizer.creator_of(&actor).unwrap();
        assert_eq!(authorizer.creator_may(&creator, "vmc.node.update"), Ok(may));
        world.revoke_api_key(id);
        assert_eq!(authorizer.creator_may(&creator, "vmc.node.update"), Ok(false));
    }

    let too_old = MAX_STALE_READ + Duration::from_secs(1);
    for (age, refusal) in [(MAX_STALE_READ, None), (too_old, Some(AuthnError::Stale))] {
        let snapshot = Snapshot::clone(&authorizer.snapshot());
        let aged = Authorizer::from_snapshot(AuthorizerConfig::new(ISSUER, DOMAIN), snapshot, age);
        assert_eq!(
            aged.delegate(&Subject::User(ada), &Delegation::default()).err(),
            refusal
        );
    }
}

#[test]
fn a_delegation_ends_with_its_owners_epoch_and_record() {
    let world = TestWorld::new().unwrap();
    let authorizer = world.authorizer();
    let ada = world.user("ada").unwrap();
    let token = world.token(ada).unwrap();
    let actor = authorizer.authenticate(&token, SystemTime::now()).unwrap();
    let of_token = authorizer.delegation_of(&actor);
    let without_epoch = Delegation::default();
    let refusal = |delegation: &Delegation| authorizer.delegate(&Subject::User(ada), delegation).err();
    assert_eq!(refusal(&of_token), None);

    world.revoke_credentials(ada, "ada").unwrap();
    assert_eq!(refusal(&of_token), Some(AuthnError::Revoked));
    assert_eq!(refusal(&without_epoch), None);

    world.disable(ada, "ada").unwrap();
    assert_eq!(refusal(&without_epoch), Some(AuthnError::Revoked));

    let record = iam_client::records::principal_key(ada);
    authorizer.apply(authorizer.revision() + 1, [(record.as_str(), None)]);
    assert_eq!(refusal(&without_epoch), Some(AuthnError::Revoked));
    assert_eq!(authorizer.revalidate(&actor), Err(AuthnError::Revoked));
}
