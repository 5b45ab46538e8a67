//! Tests the life cycle of the join token of a machine that is being installed. The installer claims the
//! token with its secret. A *wipe* withdraws the machine's approval.

use access_test::Chainfire;
use iam_client::testing::TestWorld;
use kindling_client::Token;
use kindling_client::metal::{Disk, HardwareInventory, Outcome, Step};
use serde_json::json;

use super::*;
use crate::access_tests::{admin_context, app};

const SECRET: &str = "the installer's own secret";

/// Stores a machine that was approved as `node07` and has begun to write its disk.
async fn begin_installation(app: &App, machine: &Mac) {
    let facts = HardwareInventory {
        disks: vec![Disk {
            name: "sda".into(),
            serial: "A".into(),
            model: String::new(),
            size_bytes: 100 << 30,
            in_use: false,
        }],
        ..HardwareInventory::default()
    };
    let (waiting, _) = MetalRecord::new(facts.clone(), 1).register(&digest(SECRET), facts, 1);
    let approval = serde_json::from_value(json!({"node": "node07"})).unwrap();
    let approved = waiting.approve(machine, &approval, &Roles::default()).unwrap();
    assert!(
        app.store
            .put_metal(machine, ABSENT_REVISION, &approved)
            .await
            .unwrap()
    );
    let report = Report {
        claim: credentials(machine, SECRET),
        step: Step::Partition,
        outcome: Outcome::Done,
        log: String::new(),
    };
    app.report(&report).await.unwrap();
}

fn credentials(machine: &Mac, secret: &str) -> InstallerCredentials {
    InstallerCredentials {
        machine: machine.clone(),
        secret: secret.to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_requires_the_secret_and_is_revoked_by_a_new_token_or_a_wipe() {
    let chainfire = Chainfire::start().await;
    let world = TestWorld::new().unwrap();
    let app = app(&chainfire, &world);
    let machine: Mac = "525400000007".parse().unwrap();
    begin_installation(&app, &machine).await;
    let claim_token = async |secret: &str| -> Result<Token, ErrorKind> {
        let issued = app.claim_token(&credentials(&machine, secret)).await;
        Ok(issued.map_err(|error| error.kind)?.token.parse().unwrap())
    };
    let is_valid = async |token: &Token| {
        let request = json!({"node": token.node, "secret": token.secret});
        app.join_plan(&serde_json::from_value(request).unwrap())
            .await
            .is_ok()
    };
    assert_eq!(
        claim_token("another secret").await.err(),
        Some(ErrorKind::PermissionDenied)
    );

    // Each new token revokes the previous one.
    let first = claim_token(SECRET).await.unwrap();
    assert!(is_valid(&first).await);
    let second = claim_token(SECRET).await.unwrap();
    assert!(!is_valid(&first).await);
    assert!(is_valid(&second).await);

    // A wipe revokes the last token, and prevents new ones.
    let ctx = admin_context(&app, &world);
    app.wipe_metal(&ctx, machine.clone()).await.unwrap();
    assert!(!is_valid(&second).await);
    assert_eq!(claim_token(SECRET).await.err(), Some(ErrorKind::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_of_a_machine_that_has_used_its_token_is_not_touched() {
    let chainfire = Chainfire::start().await;
    let world = TestWorld::new().unwrap();
    let app = app(&chainfire, &world);
    let ctx = admin_context(&app, &world);
    let machine: Mac = "525400000007".parse().unwrap();
    begin_installation(&app, &machine).await;

    // A second machine cannot be approved under the name that the first has reserved.
    let other: Mac = "525400000008".parse().unwrap();
    let discovered = MetalRecord::new(HardwareInventory::default(), 1);
    assert!(
        app.store
            .put_metal(&other, ABSENT_REVISION, &discovered)
            .await
            .unwrap()
    );
    let approval_error = async |machine: &Mac, node: &str| {
        let approval = serde_json::from_value(json!({"node": node, "wipe": true})).unwrap();
        app.approve_metal(&ctx, machine.clone(), &approval)
            .await
            .err()
            .unwrap()
            .message
    };
    assert!(
        approval_error(&other, "node07")
            .await
            .contains("already approved as")
    );

    // Simulate the machine's join: its token is accepted, which moves the node's record to `Admitted`.
    let node = app
        .claim_token(&credentials(&machine, SECRET))
        .await
        .unwrap()
        .node;
    assert!(app.starts_installer(&machine).await.unwrap());
    let invited = app.store.machine(&node).await.unwrap().unwrap();
    let admitted = invited.value.with_stage(NodeStage::Admitted {
        keys: String::new(),
        address: [192, 0, 2, 7].into(),
    });
    assert!(app.store.put(&node, invited.revision, &admitted).await.unwrap());

    // The installer's final report never arrived, so the machine's stored stage is still `Installing`. It
    // must nevertheless boot from its disk, keep its name, and be safe from a new approval, a wipe and
    // `forget`.
    assert!(!app.starts_installer(&machine).await.unwrap());
    assert!(
        approval_error(&other, "node07")
            .await
            .contains("in the cluster already")
    );
    for message in [
        approval_error(&machine, "node08").await,
        app.wipe_metal(&ctx, machine.clone()).await.err().unwrap().message,
        app.forget_metal(&ctx, &machine).await.unwrap_err().message,
    ] {
        assert!(message.contains("is in the cluster as node"), "{message}");
    }

    // A machine that has not joined can still be forgotten.
    app.forget_metal(&ctx, &other).await.unwrap();
}
