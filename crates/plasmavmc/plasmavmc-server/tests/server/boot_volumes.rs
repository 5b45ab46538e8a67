//! Tests of VMs that boot from a volume: either one created with the VM, or an existing one.

use hearth_types::ErrorKind;
use plasmavmc_client::types::{VmCreate, VolumeCreate, VolumeState};

use crate::agent::{KEEPS, SMALL, SimAgent};
use crate::harness::{Cluster, name, until};
use crate::lifecycle::{gone, settled};
use crate::volumes::is;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_disk_of_its_own_goes_with_the_vm_and_a_volume_stays() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.ready().await;
    let hub = vec![server.endpoint()];
    let _old = SimAgent::start(&cluster, "old", hub.clone(), SMALL).await;
    until("the old node registers", async || {
        (client.list_nodes().await.unwrap().items.len() == 1).then_some(())
    })
    .await;
    let own = VmCreate {
        volume_class: Some("shared".to_owned()),
        ha: true,
        ..VmCreate::new("web", "tiny")
    };
    let refused = client.create_vm(&project, &own, None).await.unwrap_err();
    assert!(refused.to_string().contains("it lacks the feature"), "{refused}");
    let agent = SimAgent::start(&cluster, "node1", hub, KEEPS).await;
    until("the second node registers", async || {
        (client.list_nodes().await.unwrap().items.len() == 2).then_some(())
    })
    .await;
    let created = client.create_vm(&project, &own, Some("web")).await.unwrap();
    assert_eq!(
        client.create_vm(&project, &own, Some("web")).await.unwrap(),
        created
    );
    let web = settled(&client, &project, "web").await;
    assert_eq!(
        (web.node.as_deref(), web.boot_volume.as_deref()),
        (Some("node1"), Some("web"))
    );
    let volume = is(&client, &project, "web", VolumeState::Attached).await;
    assert_eq!(
        (volume.class.as_str(), volume.image.as_deref(), volume.size_bytes),
        ("shared", Some("tiny"), 1 << 20)
    );
    let spec = agent.guests()[0].assignment.spec.clone().unwrap();
    let boot = spec.boot_volume.unwrap();
    assert_eq!((boot.volume_id, boot.epoch), (volume.id.to_string(), 1));
    assert!(spec.volumes.is_empty() && spec.movable);
    let quota = client.get_quota(&project).await.unwrap();
    assert_eq!(
        (quota.disk_bytes_used, quota.volumes_used, quota.volume_bytes_used),
        (0, 1, 1 << 20)
    );
    let refused = client.detach_volume(&project, &name("web")).await.unwrap_err();
    assert!(
        refused.to_string().contains("is the VM's boot volume"),
        "{refused}"
    );
    client.delete_vm(&project, &name("web")).await.unwrap();
    gone(&client, &project, "web").await;
    until("the boot volume is deleted with the VM", async || {
        let seen = client.get_volume(&project, &name("web")).await;
        seen.is_err_and(|error| error.is_not_found()).then_some(())
    })
    .await;

    let root = VolumeCreate {
        name: "root".to_owned(),
        image: Some("tiny".to_owned()),
        class: "local".to_owned(),
        ..VolumeCreate::default()
    };
    client.create_volume(&project, &root).await.unwrap();
    is(&client, &project, "root", VolumeState::Available).await;
    let from = |vm: &str, ha| VmCreate {
        boot_volume: Some("root".to_owned()),
        ha,
        ..VmCreate::new(vm, "")
    };
    let refused = client
        .create_vm(&project, &from("a", true), None)
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("cannot use a local volume"),
        "{refused}"
    );
    let both = VmCreate {
        image: "tiny".to_owned(),
        ..from("a", false)
    };
    let refused = client.create_vm(&project, &both, None).await.unwrap_err();
    assert_eq!(refused.kind(), Some(ErrorKind::InvalidArgument), "{refused}");
    for vm in ["a", "b"] {
        client.create_vm(&project, &from(vm, false), None).await.unwrap();
        settled(&client, &project, vm).await;
        let refused = client
            .create_vm(&project, &from("c", false), None)
            .await
            .unwrap_err();
        assert_eq!(refused.kind(), Some(ErrorKind::FailedPrecondition), "{refused}");
        client.delete_vm(&project, &name(vm)).await.unwrap();
        gone(&client, &project, vm).await;
        is(&client, &project, "root", VolumeState::Available).await;
    }
    client.delete_volume(&project, &name("root")).await.unwrap();
    until("all keys are deleted", async || {
        cluster.keys_of_vms().await.is_empty().then_some(())
    })
    .await;
}
