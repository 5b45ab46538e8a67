//! Tests of ISO images and CD-ROM drives, of nodes that lack firmware, and of VMs created from appliances.

use std::process::Command;

use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::hardware::{Cdrom, Firmware, ImageKind};
use plasmavmc_client::images::{ImageImport, ProjectImage};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::VolumeState;
use serde_json::{Value, json};

use crate::agent::{NodeProfile, SMALL, SimAgent};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::{wait_until_deleted, wait_until_settled};
use crate::volumes::wait_for_volume_state;

const WITH_VIRTUAL_HARDWARE: NodeProfile = NodeProfile {
    features: &["volumes", "vm_update", "empty_disk", "virtual_hardware", "uefi"],
    ..SMALL
};

/// Shell script that builds an OVA appliance with 3 vCPUs, 640 MiB of memory, UEFI and three disks. OVF's
/// resource types are 3 for CPUs, 4 for memory and 17 for disks. Disks `a` (1 MiB) and `b` (2 MiB) have
/// files, and disk `c` (3 MiB) is empty.
const APPLIANCE_SCRIPT: &str = r#"echo '<Envelope>
  <References><File id="a" href="a.vmdk"/><File id="b" href="b.vmdk"/></References>
  <DiskSection><Disk diskId="a" fileRef="a"/><Disk diskId="b" fileRef="b"/><Disk diskId="c" capacity="3145728"/></DiskSection>
  <VirtualSystem><VirtualHardwareSection>
    <Item><ResourceType>3</ResourceType><VirtualQuantity>3</VirtualQuantity></Item>
    <Item><ResourceType>4</ResourceType><VirtualQuantity>640</VirtualQuantity></Item>
    <Item><ResourceType>17</ResourceType><HostResource>/disk/a</HostResource></Item>
    <Item><ResourceType>17</ResourceType><HostResource>/disk/b</HostResource></Item>
    <Item><ResourceType>17</ResourceType><HostResource>/disk/c</HostResource></Item>
    <Config key="firmware" value="efi"/>
  </VirtualHardwareSection></VirtualSystem></Envelope>' > vm.ovf
  qemu-img create -f vmdk a.vmdk 1M; qemu-img create -f vmdk b.vmdk 2M; tar -cf out vm.ovf a.vmdk b.vmdk"#;

/// Runs a shell script and imports the file `out` that it writes as a project image.
async fn import_from_script(client: &PlasmaClient, image: &str, script: &str) -> ProjectImage {
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(&directory)
        .output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    let import = ImageImport {
        name: image.parse().unwrap(),
        format: None,
        path: directory.path().join("out"),
        sha256: None,
    };
    let imported = client
        .import_project_image(&name("default"), &import, |_, _| {})
        .await;
    imported.unwrap()
}

/// Returns a request for the VM `pc`, which leaves its vCPUs and memory to the image's defaults.
fn vm_config(mut fields: Value) -> VmConfig {
    fields["name"] = "pc".into();
    let mut config: VmConfig = serde_json::from_value(fields).unwrap();
    config.default_vcpus = true;
    config.default_memory = true;
    config
}

async fn start_node(cluster: &Cluster, client: &PlasmaClient, hub: String) -> SimAgent {
    let agent = SimAgent::start(cluster, "node1", vec![hub], WITH_VIRTUAL_HARDWARE).await;
    wait_until("the node registers", async || {
        client.list_nodes().await.unwrap().items.pop()
    })
    .await;
    agent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cds_reach_the_node_and_protect_their_images() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = start_node(&cluster, &client, server.endpoint()).await;
    let cd = import_from_script(&client, "cd", "echo a > a; genisoimage -quiet -o out a").await;
    assert_eq!(cd.kind, ImageKind::Iso);
    check_invalid_hardware_is_refused(&client, &project).await;

    // A VM that installs from a CD has an empty root disk, and gets 2 GiB of memory for the installer.
    let request = vm_config(json!({ "cdroms": ["cd"], "disk_bytes": 1 << 30 }));
    let created = client.create_vm_from(&project, &request).await.unwrap();
    assert_eq!(created.image.as_str(), "");
    assert_eq!(created.memory_bytes, 2 << 30);
    wait_until_settled(&client, &project, "pc").await;

    // The VM has drives 1 and 2. The node's assignment lists those that contain a CD.
    let wait_for_drives = async |expected: &[u32]| {
        wait_until("the node has the CDs", async || {
            let spec = agent.guests().pop()?.assignment.spec?;
            assert_eq!(spec.image, None);
            let mut drives: Vec<_> = spec.cdroms.into_keys().collect();
            drives.sort_unstable();
            (drives == expected).then_some(())
        })
        .await;
    };
    wait_for_drives(&[1]).await;
    let pc = name("pc");
    client.insert_cdrom(&project, &pc, 2, "cd").await.unwrap();
    let ejected = client.eject_cdrom(&project, &pc, 1).await.unwrap();
    assert_eq!(ejected.cdroms, [Cdrom::new(2, "cd".to_owned())]);
    wait_for_drives(&[2]).await;
    let error = client.insert_cdrom(&project, &pc, 3, "cd").await.unwrap_err();
    assert!(error.to_string().contains("no CD-ROM drive `3`"), "{error}");

    // The image cannot be deleted until it is ejected.
    let error = client.delete_project_image(&project, &cd.name).await.unwrap_err();
    assert!(error.to_string().contains("in use by VM `pc`"), "{error}");
    client.eject_cdrom(&project, &pc, 2).await.unwrap();
    client.delete_project_image(&project, &cd.name).await.unwrap();
}

/// Expects the ISO image `cd` to exist, and a node without TPM support.
async fn check_invalid_hardware_is_refused(client: &PlasmaClient, project: &Name) {
    for (fields, expected_message) in [
        (json!({}), "the size of an empty root disk"),
        (json!({ "image": "cd" }), "cannot boot as a disk"),
        (
            json!({ "image": "tiny", "cdroms": ["tiny"] }),
            "is a disk, not an ISO image",
        ),
        (
            json!({ "image": "tiny", "cdroms": ["cd", "cd", "cd"] }),
            "3 CDs do not fit",
        ),
        (
            json!({ "image": "tiny", "cdroms": ["cd"], "hypervisor": "microvm" }),
            "a VM on microvm cannot have",
        ),
        (
            json!({ "image": "tiny", "settings": { "firmware": "bios", "secure_boot": true } }),
            "Secure Boot needs",
        ),
        (
            json!({ "image": "tiny", "settings": { "boot_order": ["disk", "disk"] } }),
            "names a device twice",
        ),
        (
            json!({ "image": "tiny", "settings": { "tpm": true } }),
            "install the package swtpm",
        ),
    ] {
        let error = client
            .create_vm_from(project, &vm_config(fields))
            .await
            .unwrap_err();
        assert!(error.to_string().contains(expected_message), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_from_an_appliance_has_its_size_firmware_and_disks() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let _agent = start_node(&cluster, &client, server.endpoint()).await;
    let image = import_from_script(&client, "box-1.0", APPLIANCE_SCRIPT).await;

    // The import creates a separate image for the second disk, which cannot be deleted before the appliance.
    let data_disk_image = "box-1.0-disk2".parse().unwrap();
    let error = client
        .delete_project_image(&project, &data_disk_image)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("is a data disk of"), "{error}");

    // The first disk becomes the root disk, and the other two become volumes.
    let vm = client
        .create_vm_from(&project, &vm_config(json!({ "image": "box-1.0" })))
        .await
        .unwrap();
    assert_eq!(vm.vcpus, 3);
    assert_eq!(vm.memory_bytes, 640 << 20);
    assert_eq!(vm.disk_bytes, 1 << 20);
    assert_eq!(vm.settings.firmware, Some(Firmware::Uefi));
    for (volume, source, size_bytes) in [
        ("pc-disk2", Some("box-1.0-disk2"), 2 << 20),
        ("pc-disk3", None, 3 << 20),
    ] {
        let volume = wait_for_volume_state(&client, &project, volume, VolumeState::Attached).await;
        assert_eq!(volume.image.as_deref(), source);
        assert_eq!(volume.size_bytes, size_bytes);
    }
    assert_eq!(
        client.get_quota(&project).await.unwrap().volume_bytes_used,
        5 << 20
    );

    client.delete_vm(&project, &name("pc")).await.unwrap();
    wait_until_deleted(&client, &project, "pc").await;
    wait_until("the data disks are deleted with the VM", async || {
        (client.get_quota(&project).await.unwrap().volumes_used == 0).then_some(())
    })
    .await;
    client.delete_project_image(&project, &image.name).await.unwrap();
    client
        .delete_project_image(&project, &data_disk_image)
        .await
        .unwrap();
}
