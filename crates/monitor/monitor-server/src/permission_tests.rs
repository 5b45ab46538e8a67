//! Runs `tests/permissions.txt` against the router.

use access_test::{Caller, Chainfire, PermissionTest, Transport};
use hearth_api::RequestStore;
use iam_client::testing::TestWorld;

use crate::app::App;
use crate::notifications::Notifier;
use crate::peers::{self, Node};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_needs_exactly_its_permissions() {
    let chainfire = Chainfire::start().await;
    let world = TestWorld::new().unwrap();
    let client = chainfire.client("service/monitor");
    let seal_key = chainfire.directory().join("seal.key");
    std::fs::write(&seal_key, [7; 32]).unwrap();
    let is_restore_drill = false;
    let notifier = Notifier::open(&client, seal_key, chainfire.directory(), is_restore_drill);
    let node = Node::new(
        chainfire.directory().join("no-node"),
        &chainfire.identity("service/monitor"),
    );
    let authorizer = world.authorizer();
    let requests = RequestStore::new(
        &client,
        "/aegis/monitor/v1/requests/",
        &chainfire.tasks,
        move |parts| authorizer.caller_scope(parts),
    );
    let internal_routes = peers::router(node.clone(), "monitor").merge(notifier.peer_router(node.clone()));
    let router = crate::api::api().into_router(
        App::new(node, world.authorizer(), notifier),
        requests,
        internal_routes,
    );
    PermissionTest::new("monitor", Transport::router(router), Caller::in_world(&world))
        .run()
        .await;
}
