//! Runs `tests/permissions.txt` against a server.

use access_test::{Caller, PermissionTest, Transport};

use super::ZoneFixture;
use crate::secondary::serve_zones;

#[tokio::test(flavor = "multi_thread")]
async fn every_request_needs_exactly_its_permissions() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let transport = Transport::https(fixture.server.api, |path| fixture.env.pki.issue(path));
    let mut test = PermissionTest::new("flashdns", transport, Caller::in_world(&fixture.iam));
    let secondaries = [
        "copy.example",
        "second.example",
        "third.example",
        "lab.hearth.internal",
    ];
    let primary = serve_zones(7, 3600, &secondaries.map(|zone| (zone, "www A 192.0.2.1")));
    test.set_variable("primary", primary);
    test.run().await;
    fixture.server.stop().await;
}
