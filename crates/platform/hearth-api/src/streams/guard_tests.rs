//! Tests of which responses are aborted when access is revoked, and of whose streams count towards a
//! project's limit.

use std::time::Duration;

use axum::http::Request;
use futures::{FutureExt, StreamExt, stream};
use hearth_types::PrincipalId;
use iam_client::testing::TestWorld;
use iam_client::{Node, Role};

use super::*;

async fn access_of(world: &TestWorld, user: PrincipalId) -> RequestAccess {
    let bearer = format!("Bearer {}", world.token(user).unwrap());
    let request = Request::builder().header("authorization", bearer).body(());
    let (parts, ()) = request.unwrap().into_parts();
    let access = RequestAccess::default();
    let authentication = access.observe(async { world.authorizer().caller_scope(&parts) });
    authentication.await.unwrap();
    access
}

async fn open_stream(world: &TestWorld, user: PrincipalId) -> OpenStream {
    let access = access_of(world, user).await;
    StreamLimiter::default().open("watch", &access, None).unwrap()
}

#[tokio::test]
async fn idle_response_of_unknown_length_fails_when_access_is_revoked() {
    let world = TestWorld::new().unwrap();
    let tasks = Tasks::new();
    let user = world.user("ada").unwrap();
    let events = stream::iter([Ok::<_, std::io::Error>("event")]).chain(stream::pending());
    let response = Response::new(Body::from_stream(events));
    let response = open_stream(&world, user)
        .await
        .abort_on_revocation(response, &tasks);
    let mut chunks = response.into_body().into_data_stream();
    tokio::task::yield_now().await;
    assert_eq!(chunks.next().await.unwrap().unwrap(), "event");
    assert!(chunks.next().now_or_never().is_none());

    world.disable(user, "ada").unwrap();
    // Poll the timer first. Otherwise its wake-up would poll the body too, and hide a missing wake-up from
    // the revocation.
    let last = tokio::select! {
        biased;
        () = tokio::time::sleep(Duration::from_secs(10)) => None,
        last = chunks.next() => last,
    };
    assert!(matches!(last, Some(Err(_))));
}

#[tokio::test]
async fn large_body_is_sent_in_chunks_and_stops_when_access_is_revoked() {
    let world = TestWorld::new().unwrap();
    let tasks = Tasks::new();
    let user = world.user("ada").unwrap();
    let response = Response::new(Body::from(vec![0_u8; MAX_CHUNK_BYTES + 1]));
    let response = open_stream(&world, user)
        .await
        .abort_on_revocation(response, &tasks);
    let mut chunks = response.into_body().into_data_stream();
    assert_eq!(chunks.next().await.unwrap().unwrap().len(), MAX_CHUNK_BYTES);

    world.disable(user, "ada").unwrap();
    // Let the task that waits for the revocation run.
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    assert!(matches!(chunks.next().await, Some(Err(_))));
}

#[tokio::test]
async fn a_websocket_is_refused_unless_its_handler_holds_the_stream() {
    let world = TestWorld::new().unwrap();
    let tasks = Tasks::new();
    let permit = open_stream(&world, world.user("ada").unwrap()).await;
    let upgrade = || StatusCode::SWITCHING_PROTOCOLS.into_response();
    // While `permit` exists beside its clone, it stands for the copy that a handler holds.
    assert_eq!(
        permit.clone().abort_on_revocation(upgrade(), &tasks).status(),
        101
    );
    // Now the only copy is passed in, as if the handler had kept none.
    assert_eq!(permit.abort_on_revocation(upgrade(), &tasks).status(), 500);
}

#[tokio::test]
async fn only_members_count_towards_a_projects_stream_limit() {
    let world = TestWorld::new().unwrap();
    let shop = Node::Project(world.project("shop").unwrap());
    let ada = world.user("ada").unwrap();
    world.bind(ada, Role::Admin, shop);
    let member = access_of(&world, ada).await;
    let outsider = access_of(&world, world.user("bob").unwrap()).await;
    let project = member.project_named("shop").unwrap();
    let streams = StreamLimiter::default();
    let watch = |access: &RequestAccess| streams.open("watch", access, Some(&project));

    // The outsider's stream takes no slot, so the member can still open the full number.
    let _outsider_stream = watch(&outsider).unwrap();
    let mut permits = Vec::from_iter((0..MAX_PER_PROJECT).map(|_| watch(&member).unwrap()));
    assert_eq!(watch(&member).err().unwrap().kind, ErrorKind::ResourceExhausted);
    // The limit is per operation.
    assert!(streams.open("console", &member, Some(&project)).is_ok());

    // Closing a stream frees exactly one slot.
    permits.pop();
    permits.push(watch(&member).unwrap());
    assert!(watch(&member).is_err());
}
