//! Runs `tests/permissions.txt` against a server.

use access_test::{Caller, PermissionTest, Transport};

use super::World;
use crate::secondary::serve_zones;

#[tokio::test(flavor = "multi_thread")]
async fn every_request_needs_exactly_its_permissions() {
    let Some(world) = World::new().await else { return };
    let transport = Transport::https(world.server.api, |path| world.bed.pki.issue(path));
    let mut test = PermissionTest::new("flashdns", transport, Caller::in_world(&world.iam));
    let secondaries = [
        "copy.example",
        "second.example",
        "third.example",
        "lab.hearth.internal",
    ];
    let primary = serve_zones(7, 3600, &secondaries.map(|zone| (zone, "www A 192.0.2.1")));
    test.set_variable("primary", primary);
    test.run().await;
    world.server.stop().await;
}
