//! Tests the removal of a lost node, and the return of its VMs from backups.

use iam_client::{Node, Role};
use plasmavmc_client::ClientError;
use plasmavmc_client::removal::{NodeRemoval, NodeRemovalState, RecoverySource, VmRecoveryState};
use plasmavmc_client::types::OperationState;
use serde_json::{Value, json};

use super::{Fixture, NODE_PROFILE};
use crate::agent::SimAgent;
use crate::crash::retry_while_unavailable;
use crate::harness::{assert_refused, body, name, wait_until};

const OLD_FILL: u8 = 1;
const NEW_FILL: u8 = 2;
const VOLUME_FILL: u8 = 3;
const LOST_NODE: &str = "node01";

impl Fixture {
    async fn start_removal(&self, options: Value) -> Result<NodeRemoval, ClientError> {
        self.client.remove_node(&name(LOST_NODE), &body(options)).await
    }

    async fn finished_removal(&self) -> NodeRemoval {
        wait_until("the removal ends", async || {
            let read = async || self.client.node_removal(&name(LOST_NODE)).await;
            let removal = retry_while_unavailable("reading the removal", read).await;
            (removal.state == NodeRemovalState::Done).then_some(removal)
        })
        .await
    }

    /// Replaces the fixture's agent with that of an empty second node.
    async fn lose_node(&mut self) {
        self.agent.kill().await;
        let endpoints = vec![self.server.endpoint()];
        self.agent = SimAgent::start(&self.cluster, "node02", endpoints, NODE_PROFILE).await;
        wait_until("only the second node is up", async || {
            let plan = self.client.node_removal_plan(&name(LOST_NODE)).await.unwrap();
            let is_registered = self.client.get_node(&name("node02")).await.is_ok();
            (is_registered && !plan.up).then_some(())
        })
        .await;
    }

    async fn wait_for_deletion(&self, vm: &str) {
        wait_until("the VM is gone", async || {
            let result = self.client.get_vm(&self.project, &name(vm)).await;
            result.is_err_and(|error| error.is_not_found()).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_nodes_vms_return_from_their_newest_backups_despite_a_crash() {
    let mut fixture = Fixture::start().await;
    let web = fixture.create_filled_vm(json!({"name": "web"}), OLD_FILL).await;
    fixture.attach_filled_volume("web", "data", VOLUME_FILL).await;
    fixture.back_up("web").await;
    fixture.fill_disk(&format!("{}/root", web.id), NEW_FILL);
    fixture.back_up("web").await;
    fixture.rename_volumes(&[("data", "db")]).await;
    for vm in ["unsaved", "unwanted"] {
        fixture.create_filled_vm(json!({"name": vm}), OLD_FILL).await;
    }
    fixture.attach_filled_volume("unsaved", "scratch", OLD_FILL).await;
    let update = body(json!({"vcpus": 2}));
    fixture
        .client
        .update_vm(&fixture.project, &web.name, &update, None)
        .await
        .unwrap();

    // A running node has newer data than its backups, and nothing is given up without a request.
    let restore_vms = json!({"restore_vms": true});
    assert_refused(fixture.start_removal(restore_vms.clone()).await, "is up");
    fixture.lose_node().await;
    assert_refused(fixture.start_removal(json!({})).await, "3 VMs are placed on");
    let token = fixture.cluster.user_token("viewer", Role::Viewer, Node::Root);
    let viewer = fixture.cluster.client(&fixture.server, &token);
    let result = viewer
        .remove_node(&name(LOST_NODE), &body(restore_vms.clone()))
        .await;
    assert_eq!(
        result.unwrap_err().kind(),
        Some(hearth_types::ErrorKind::PermissionDenied)
    );

    let plan = fixture.client.node_removal_plan(&name(LOST_NODE)).await.unwrap();
    let source_of = |vm: &str| plan.items.iter().find(|item| item.name == vm).unwrap().source;
    assert_eq!(source_of("default/web"), Some(RecoverySource::Backup));
    assert_eq!(source_of("default/unsaved"), Some(RecoverySource::None));

    fixture
        .client
        .delete_vm(&fixture.project, &name("unwanted"))
        .await
        .unwrap();
    fixture.start_removal(restore_vms).await.unwrap();
    let config = fixture.config.clone();
    fixture.server = fixture
        .cluster
        .replace_server(fixture.server, "vmc-1", config)
        .await;
    let removal = fixture.finished_removal().await;
    let mut outcomes = Vec::from_iter(removal.vms.iter().map(|vm| (vm.name.as_str(), vm.state)));
    outcomes.sort_by_key(|(vm, _)| *vm);
    assert_eq!(
        outcomes,
        [
            ("default/unsaved", VmRecoveryState::Failed),
            ("default/web", VmRecoveryState::Recovered)
        ],
        "{removal:?}"
    );
    let restored = fixture.client.get_vm(&fixture.project, &web.name).await.unwrap();
    assert_eq!((restored.id, restored.address), (web.id, web.address));
    assert_eq!((restored.node.as_deref(), restored.vcpus), (Some("node02"), 2));
    assert_eq!(fixture.root_fill_byte("web").await, NEW_FILL);
    assert_eq!(fixture.volume_fill_byte("db").await, VOLUME_FILL);

    // Only a user deletes a VM or volume. The node's record goes with the last one.
    fixture.wait_for_deletion("unwanted").await;
    fixture.client.get_node(&name(LOST_NODE)).await.unwrap();
    fixture
        .client
        .delete_vm(&fixture.project, &name("unsaved"))
        .await
        .unwrap();
    fixture.wait_for_deletion("unsaved").await;
    fixture
        .client
        .delete_volume(&fixture.project, &name("scratch"))
        .await
        .unwrap();
    wait_until("the node is gone", async || {
        fixture.client.get_node(&name(LOST_NODE)).await.err()
    })
    .await;
    fixture
        .create_filled_vm(json!({"name": "unsaved"}), OLD_FILL)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_nodes_vm_is_restored_from_a_chosen_backup() {
    let mut fixture = Fixture::start().await;
    let web = fixture.create_filled_vm(json!({"name": "web"}), OLD_FILL).await;
    let chosen = fixture.back_up("web").await;
    fixture.fill_disk(&format!("{}/root", web.id), NEW_FILL);
    fixture.back_up("web").await;
    fixture.lose_node().await;

    // The node may only be off, so its VM stays there until the node is removed.
    let overwrite = json!({"overwrite": true});
    let early_job = fixture.restore(&chosen, overwrite.clone()).await.unwrap();
    let waiting = fixture.client.get_vm(&fixture.project, &web.name).await.unwrap();
    assert_eq!(waiting.node.as_deref(), Some(LOST_NODE));
    fixture.start_removal(json!({"force": true})).await.unwrap();
    assert!(fixture.finished_removal().await.vms.is_empty());
    assert_eq!(
        fixture.wait_for_job_end(&early_job).await.state,
        OperationState::Failed
    );

    let job = fixture.restore(&chosen, overwrite).await.unwrap();
    fixture.wait_for_job_success(&job).await;
    let restored = fixture.client.get_vm(&fixture.project, &web.name).await.unwrap();
    assert_eq!((restored.id, restored.node.as_deref()), (web.id, Some("node02")));
    assert_eq!(fixture.root_fill_byte("web").await, OLD_FILL);
}
