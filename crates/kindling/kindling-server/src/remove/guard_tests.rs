//! Tests which nodes may be removed, and the state that remains after a removal.

use access_test::Chainfire;
use hearth_service::error::ErrorKind;
use iam_client::testing::TestWorld;
use serde_json::json;

use crate::access_tests::{admin_context, app};
use crate::app::App;
use crate::record::{MachineRecord, Stage, VERSION};
use crate::roles::Roles;
use crate::store::ABSENT_REVISION;

fn admitted() -> Stage {
    Stage::Admitted {
        keys: String::new(),
        address: [192, 0, 2, 1].into(),
    }
}

async fn add_node(app: &App, node: &str, role: &str, stage: Stage) {
    let record = MachineRecord {
        v: VERSION,
        creator: None,
        machine: format!("{node}-1"),
        secret: None,
        roles: Roles::parse(&[role.to_owned()]).unwrap(),
        stage,
    };
    assert!(
        app.store
            .put(&node.parse().unwrap(), ABSENT_REVISION, &record)
            .await
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_another_admitted_control_plane_node_can_take_over() {
    let chainfire = Chainfire::start().await;
    let app = app(&chainfire, &TestWorld::new().unwrap());
    let leaving = "leaving".parse().unwrap();
    // The nodes accumulate. Only the last one can take over from `leaving`.
    for (node, role, stage, can_take_over) in [
        ("leaving", "control-plane", admitted(), false),
        ("witness", "witness", admitted(), false),
        ("compute", "compute", admitted(), false),
        ("invited", "control-plane", Stage::Invited { expires_s: 1 }, false),
        ("other", "control-plane", admitted(), true),
    ] {
        add_node(&app, node, role, stage).await;
        assert_eq!(
            app.has_other_control_plane_node(&leaving).await.unwrap(),
            can_take_over,
            "{node}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_machine_is_revoked_and_its_name_is_not_reused() {
    let chainfire = Chainfire::start().await;
    let world = TestWorld::new().unwrap();
    let app = app(&chainfire, &world);
    let ctx = admin_context(&app, &world);
    add_node(&app, "node01", "compute", admitted()).await;
    add_node(&app, "node02", "compute", admitted()).await;

    // `app` runs on node01, which cannot remove itself.
    let self_removal = app.remove(&ctx, &app.config.node).await;
    assert_eq!(self_removal.unwrap_err().kind, ErrorKind::FailedPrecondition);
    app.remove(&ctx, &"node02".parse().unwrap()).await.unwrap();
    assert_eq!(app.store.revoked().await.unwrap(), ["node02-1"]);

    let invite = async |request: serde_json::Value| {
        let request = serde_json::from_value(request).unwrap();
        let token = app.create_token(&ctx, &request).await;
        token
            .map(|token| token.node.to_string())
            .map_err(|error| error.kind)
    };
    // The name of the removed node02 is skipped, and the name of the remaining node01 is refused.
    assert_eq!(invite(json!({})).await.unwrap(), "node03");
    assert_eq!(
        invite(json!({"node": "node01"})).await,
        Err(ErrorKind::AlreadyExists)
    );

    // A token may be valid for at most a week.
    let week_s = 7 * 24 * 3600;
    assert!(invite(json!({"ttl_s": week_s})).await.is_ok());
    assert_eq!(
        invite(json!({"ttl_s": week_s + 1})).await,
        Err(ErrorKind::InvalidArgument)
    );
}
