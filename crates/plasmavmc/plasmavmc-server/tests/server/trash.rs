//! Tests of access to trash items and of their expiry.

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::trash::TrashRestore;
use plasmavmc_client::types::VmCreate;

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::wait_until_settled;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_item_belongs_to_its_project_and_expires() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let profile = NodeProfile {
        features: &["trash"],
        ..SMALL
    };
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], profile).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    let vm = wait_until_settled(&client, &project, "web").await;
    client.delete_vm(&project, &vm.name).await.unwrap();
    let item = wait_until("the VM is in the trash", async || {
        client.list_trash(&project).await.unwrap().pop()
    })
    .await;

    // Neither another project nor a viewer can restore or purge the item.
    let other = cluster.iam.project("other").unwrap();
    let outsider = cluster.client(
        &server,
        &cluster.user_token("sam", Role::Admin, Node::Project(other)),
    );
    let viewer = cluster.client(
        &server,
        &cluster.user_token("vic", Role::Viewer, Node::Project(vm.project_id)),
    );
    for (caller, project, expected_kind) in [
        (&outsider, name("other"), ErrorKind::NotFound),
        (&outsider, project.clone(), ErrorKind::NotFound),
        (&viewer, project.clone(), ErrorKind::PermissionDenied),
    ] {
        let restored = caller
            .restore_trash_item(&project, &item.id, &TrashRestore::default())
            .await;
        assert_eq!(restored.unwrap_err().kind(), Some(expected_kind));
        assert_eq!(
            caller
                .purge_trash_item(&project, &item.id)
                .await
                .unwrap_err()
                .kind(),
            Some(expected_kind)
        );
    }
    assert_eq!(outsider.list_trash(&name("other")).await.unwrap(), []);
    assert_eq!(viewer.get_trash_item(&project, &item.id).await.unwrap(), item);

    let mut config = Cluster::default_config();
    config.trash_retention_s = 1;
    let _server = cluster.replace_server(server, "second", config).await;
    wait_until("the trash item expires", async || {
        client.list_trash(&project).await.ok()?.is_empty().then_some(())
    })
    .await;
}
