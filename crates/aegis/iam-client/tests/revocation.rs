//! Tests that anything that outlives a request (an open stream, a stored response, a delegation) is revoked
//! when the caller loses access.
//!
//! A delegation is a credential that a service issues on a user's behalf, such as a TSIG key. It may record the
//! user's epoch, a counter that rises when the user's credentials are revoked.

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

const NEVER_EXPIRES: u64 = u64::MAX;

/// Deletes a record from the policy.
fn delete_record(world: &TestWorld, key: &str) {
    let authorizer = world.authorizer();
    authorizer.apply(authorizer.revision() + 1, [(key, None)]);
}

/// Simulates a console request that has passed its permission check and stays open. The returned value has
/// recorded that check, and reports when the check no longer holds.
async fn open_stream(world: &TestWorld, token: &str, resource: &ResourceRef) -> RequestAccess {
    let access = RequestAccess::default();
    let check = async {
        let actor = world.authorizer().authenticate(token, SystemTime::now()).unwrap();
        let context = OpContext::new(actor, "test", Instant::now(), world.authorizer());
        context.check("vmc.vm.console", resource).unwrap();
    };
    access.observe(check).await;
    access
}

/// Returns the error that would close the stream now, or `None` if it may stay open.
async fn close_reason(stream: &RequestAccess) -> Option<ErrorKind> {
    let outcome = tokio::time::timeout(Duration::ZERO, stream.revoked()).await;
    outcome.ok().map(|error| error.kind)
}

#[tokio::test]
async fn a_stream_closes_when_its_permission_credential_or_project_is_removed() {
    let world = TestWorld::new().unwrap();
    let project = world.project("shop").unwrap();
    let resource = ResourceRef::Project(project);
    let ada = world.user("ada").unwrap();
    let binding = world.bind(ada, Role::Admin, Node::Root);
    let (key_id, key) = world.api_key(ada, None, NEVER_EXPIRES).unwrap();
    let key_stream = open_stream(&world, &key, &resource).await;
    let token_stream = open_stream(&world, &world.token(ada).unwrap(), &resource).await;
    assert_eq!(close_reason(&key_stream).await, None);

    // Revoking the API key closes only the stream that was opened with it.
    world.revoke_api_key(key_id);
    assert_eq!(close_reason(&key_stream).await, Some(ErrorKind::Unauthenticated));
    assert_eq!(close_reason(&token_stream).await, None);

    // The other stream depends on Ada's role.
    world.unbind(binding);
    assert_eq!(
        close_reason(&token_stream).await,
        Some(ErrorKind::PermissionDenied)
    );
    world.bind(ada, Role::Admin, Node::Root);
    assert_eq!(close_reason(&token_stream).await, None);

    delete_record(&world, &iam_client::records::project_key(project));
    assert_eq!(
        close_reason(&token_stream).await,
        Some(ErrorKind::PermissionDenied)
    );
}

/// The response to an idempotent request is stored under the caller's scope, a value derived from its
/// credential. It is replayed to any caller with that scope, without a permission check.
#[test]
fn only_equal_credentials_share_idempotency_records() {
    let world = TestWorld::new().unwrap();
    let [ada, bob] = ["ada", "bob"].map(|name| world.user(name).unwrap());
    let scope = |token: String| {
        let request = Request::builder().header("authorization", format!("Bearer {token}"));
        let (parts, ()) = request.body(()).unwrap().into_parts();
        world.authorizer().caller_scope(&parts).unwrap()
    };

    // Two ordinary tokens of one user share a scope.
    assert_eq!(scope(world.token(ada).unwrap()), scope(world.token(ada).unwrap()));

    // Another user, another audience and each API key have scopes of their own.
    let (_, first_key) = world.api_key(ada, None, NEVER_EXPIRES).unwrap();
    let (_, second_key) = world.api_key(ada, None, NEVER_EXPIRES).unwrap();
    let tokens = [
        world.token(ada).unwrap(),
        world.token(bob).unwrap(),
        world.dns_keys_token(ada).unwrap(),
        first_key,
        second_key,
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

    // A delegation made with an API key can do only what the key's cap allows, and ends with the key.
    for (role, is_allowed) in [(Role::Viewer, false), (Role::Admin, true)] {
        let cap = Cap {
            role: role.into(),
            node: Node::Root,
        };
        let (id, key) = world.api_key(ada, Some(cap), NEVER_EXPIRES).unwrap();
        let actor = authorizer.authenticate(&key, SystemTime::now()).unwrap();
        let creator = authorizer.creator_of(&actor).unwrap();
        assert_eq!(
            authorizer.creator_may(&creator, "vmc.node.update"),
            Ok(is_allowed)
        );
        world.revoke_api_key(id);
        assert_eq!(authorizer.creator_may(&creator, "vmc.node.update"), Ok(false));
    }

    // A server whose copy of the policy is too old refuses to act on a delegation.
    let too_old = MAX_STALE_READ + Duration::from_secs(1);
    for (age, expected_error) in [(MAX_STALE_READ, None), (too_old, Some(AuthnError::Stale))] {
        let snapshot = Snapshot::clone(&authorizer.snapshot());
        let aged_authorizer = Authorizer::from_snapshot(AuthorizerConfig::new(ISSUER, DOMAIN), snapshot, age);
        assert_eq!(
            aged_authorizer
                .delegate(&Subject::User(ada), &Delegation::default())
                .err(),
            expected_error
        );
    }
}

#[test]
fn a_delegation_is_revoked_by_a_new_epoch_disabling_or_deletion() {
    let world = TestWorld::new().unwrap();
    let authorizer = world.authorizer();
    let ada = world.user("ada").unwrap();
    let token = world.token(ada).unwrap();
    let actor = authorizer.authenticate(&token, SystemTime::now()).unwrap();
    let with_epoch = authorizer.delegation_of(&actor);
    let without_epoch = Delegation::default();
    let delegation_error =
        |delegation: &Delegation| authorizer.delegate(&Subject::User(ada), delegation).err();
    assert_eq!(delegation_error(&with_epoch), None);

    // A new epoch revokes only the delegation that recorded the old epoch.
    world.revoke_credentials(ada, "ada").unwrap();
    assert_eq!(delegation_error(&with_epoch), Some(AuthnError::Revoked));
    assert_eq!(delegation_error(&without_epoch), None);

    // Disabling or deleting the user revokes the other delegation too.
    world.disable(ada, "ada").unwrap();
    assert_eq!(delegation_error(&without_epoch), Some(AuthnError::Revoked));

    delete_record(&world, &iam_client::records::principal_key(ada));
    assert_eq!(delegation_error(&without_epoch), Some(AuthnError::Revoked));
    assert_eq!(authorizer.revalidate(&actor), Err(AuthnError::Revoked));
}
