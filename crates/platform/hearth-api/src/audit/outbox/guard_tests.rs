//! Tests of the outbox limit for each kind of caller, and of when a request stops waiting for its record.

use std::net::TcpListener;

use axum::http::Request;
use chainfire_client::ClientConfig;
use hearth_types::PrincipalId;
use iam_client::testing::TestWorld;
use iam_client::{Node, Role};

use super::*;

/// Returns an outbox that never starts its writer task, so that every record stays in its queue. `listener`
/// only provides an address for the Chainfire client.
fn idle_outbox(listener: &TcpListener) -> Outbox {
    let config = ClientConfig::new([listener.local_addr().unwrap().to_string()]);
    let client = Client::connect(&config, None).unwrap();
    let outbox = Outbox::new(&client, "/test/", &Tasks::new());
    // Pretend that a writer is running already.
    outbox.state().is_writing = true;
    outbox
}

/// Returns the access state of a request that has authenticated as `user`.
async fn access_of(world: &TestWorld, user: PrincipalId) -> RequestAccess {
    let bearer = format!("Bearer {}", world.token(user).unwrap());
    let request = Request::builder().header("authorization", bearer).body(());
    let (parts, ()) = request.unwrap().into_parts();
    let access = RequestAccess::default();
    let authentication = access.observe(async { world.authorizer().caller_scope(&parts) });
    authentication.await.unwrap();
    access
}

#[tokio::test]
async fn deletions_and_administrators_have_higher_limits() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let outbox = idle_outbox(&listener);
    let world = TestWorld::new().unwrap();
    let root = world.user("root").unwrap();
    world.bind(root, Role::Admin, Node::Root);
    let administrator = access_of(&world, root).await;
    let user = access_of(&world, world.user("ada").unwrap()).await;
    // Whether a request is admitted while its tenant has `bytes` of uncollected records.
    let is_admitted = async |access: &RequestAccess, is_deletion: bool, bytes: usize| {
        outbox.with_usage(&access.tenant().unwrap(), |usage| {
            usage.bytes = bytes;
            // Date the measurement in the future, so that it is not repeated however slowly the test runs.
            usage.measured_at = Some(Instant::now() + Duration::from_secs(3600));
        });
        outbox.admit(access, is_deletion).await.is_ok()
    };

    let deletion = true;
    let other_request = false;
    for (access, is_deletion, limit) in [
        (&user, other_request, MAX_TENANT_BYTES),
        (&user, deletion, 2 * MAX_TENANT_BYTES),
        (&administrator, other_request, MAX_ADMINISTRATOR_BYTES),
    ] {
        assert!(is_admitted(access, is_deletion, limit - 1).await, "{limit}");
        assert!(!is_admitted(access, is_deletion, limit).await, "{limit}");
    }
    // An administrator's deletions have no limit.
    assert!(is_admitted(&administrator, deletion, 2 * MAX_ADMINISTRATOR_BYTES).await);
}

#[tokio::test]
async fn records_are_dropped_only_during_an_outage_and_for_a_tenant_at_its_limit() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let outbox = idle_outbox(&listener);
    let enqueue = |tenant: &str| {
        let had_no_effect = false;
        outbox
            .enqueue(tenant.to_owned(), Event::default(), had_no_effect)
            .unwrap()
    };
    let queue_len = || outbox.state().queue.len();
    for _ in 1..MAX_QUEUED {
        enqueue("ada");
    }

    // Ada is one below her limit. During the outage her next record is queued, and the one after it is dropped.
    outbox.state().last_failure = Some(ErrorKind::Unavailable);
    enqueue("ada");
    assert!(!enqueue("ada").wait_until_stored().await);
    assert_eq!(queue_len(), MAX_QUEUED);
    // Another tenant is not affected.
    enqueue("bob");
    assert_eq!(queue_len(), MAX_QUEUED + 1);

    // After the outage, the limit no longer applies.
    outbox.state().last_failure = None;
    enqueue("ada");
    assert_eq!(queue_len(), MAX_QUEUED + 2);
}

#[tokio::test]
async fn a_request_waits_for_its_record_unless_the_store_is_full() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let outbox = idle_outbox(&listener);
    for (failure, is_released) in [
        (None, false),
        (Some(ErrorKind::Unavailable), false),
        (Some(ErrorKind::ResourceExhausted), true),
    ] {
        outbox.state().last_failure = failure;
        let had_no_effect = false;
        let mut receipt = outbox
            .enqueue("ada".to_owned(), Event::default(), had_no_effect)
            .unwrap();
        assert_eq!(receipt.0.try_recv().is_ok(), is_released, "{failure:?}");
    }
    // All three records are queued, including the one whose request did not wait.
    assert_eq!(outbox.state().queue.len(), 3);
}
