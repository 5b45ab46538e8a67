//! Tests of access to trash items and of their expiry.

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::trash::TrashRestore;
use plasmavmc_client::types::VmCreate;

use crate::agent::{SMALL, SimAgent, Size};
use crate::harness::{Cluster, name, until};
use crate::lifecycle::settled;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_item_belongs_to_its_project_and_expires() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let size = Size {
        features: &["trash"],
        ..SMALL
    };
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], size).await;
    until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    let vm = settled(&client, &project, "web").await;
    client.delete_vm(&project, &vm.name).await.unwrap();
    let item = until("the VM is in the trash", async || {
        client.list_trash(&project).await.unwrap().pop()
    })
    .await;

    let other = cluster.world.project("other").unwrap();
    let stranger = cluster.client(&server, &cluster.user("sam", Role::Admin, Node::Project(other)));
    let viewer = cluster.client(
        &server,
        &cluster.user("vic", Role::Viewer, Node::Project(vm.project_id)),
    );
    for (caller, project, refusal) in [
        (&stranger, name("other"), ErrorKind::NotFound),
        (&stranger, project.clone(), ErrorKind::NotFound),
        (&viewer, project.clone(), ErrorKind::PermissionDenied),
    ] {
        let restored = caller
            .restore_trash_item(&project, &item.id, &TrashRestore::default())
            .await;
        assert_eq!(restored.unwrap_err().kind(), Some(refusal));
        assert_eq!(
            caller
                .purge_trash_item(&project, &item.id)
                .await
                .unwrap_err()
                .kind(),
            Some(refusal)
        );
    }
    assert_eq!(stranger.list_trash(&name("other")).await.unwrap(), []);
    assert_eq!(viewer.get_trash_item(&project, &item.id).await.unwrap(), item);

    let mut config = Cluster::config();
    config.trash_retention_s = 1;
    let _server = cluster.replace(server, "second", config).await;
    until("the trash item expires", async || {
        client.list_trash(&project).await.ok()?.is_empty().then_some(())
    })
    .await;
}
