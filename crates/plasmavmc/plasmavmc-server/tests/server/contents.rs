//! Tests of uploading and downloading volumes and of creating images from VMs. The simulated agent holds its
//! disks in memory.

use std::path::Path;
use std::process::Command;

use hearth_types::Name;
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{VmCreate, VolumeState};
use sha2::{Digest, Sha256};

use crate::agent::{NodeProfile, SimAgent, WITH_VOLUMES};
use crate::harness::{Cluster, Server, name, wait_until};
use crate::lifecycle::wait_until_settled;
use crate::volumes::{volume_request, wait_for_volume_state};

const MIB: usize = 1 << 20;
const WITH_DISK_TRANSFER: NodeProfile = NodeProfile {
    features: &["volumes", "disk_transfer"],
    ..WITH_VOLUMES
};

async fn start_node(cluster: &Cluster, server: &Server, client: &PlasmaClient) -> SimAgent {
    let agent = SimAgent::start(cluster, "node01", vec![server.endpoint()], WITH_DISK_TRANSFER).await;
    wait_until("the node registers", async || {
        (!client.list_nodes().await.unwrap().items.is_empty()).then_some(())
    })
    .await;
    agent
}

/// Returns 9 MiB of zeros with a few non-zero bytes, some of which cross a MiB boundary.
fn sparse_disk() -> Vec<u8> {
    let mut disk = vec![0; 9 * MIB];
    for offset in [1, MIB - 1, 5 * MIB + 77, 6 * MIB] {
        disk[offset..offset + 3].copy_from_slice(b"\x01\x02\x03");
    }
    disk
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_are_forwarded_between_servers_and_bad_uploads_change_nothing() {
    let cluster = Cluster::start().await;
    let (hub_server, client, project) = cluster.start_default_server().await;
    let agent = start_node(&cluster, &hub_server, &client).await;
    client
        .create_volume(&project, &volume_request("data", "local", 9))
        .await
        .unwrap();
    wait_for_volume_state(&client, &project, "data", VolumeState::Available).await;

    // A server's hub is its endpoint for agents. Record that the agent is connected to `hub_server`, and send
    // all requests to a second server, which has to forward them.
    let hub_record = format!(r#"{{"version":1,"address":"{}"}}"#, hub_server.address);
    cluster
        .store
        .put("/plasmavmc/v1/hubs/node01", hub_record)
        .await
        .unwrap();
    let other_server = cluster.start_server("vmc-2").await;

    let http = cluster.http_client();
    let token = cluster.user_token("olga", Role::Admin, Node::Root);
    let url = format!(
        "https://{}/v1/projects/default/volumes/data/contents",
        other_server.address
    );
    let upload = async |query: &str, body: Vec<u8>| {
        let response = http
            .put(format!("{url}?{query}"))
            .bearer_auth(&token)
            .body(body)
            .send()
            .await
            .unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    let download = async || {
        http.get(&url)
            .bearer_auth(&token)
            .send()
            .await
            .unwrap()
            .bytes()
            .await
            .unwrap()
    };

    // An upload that is shorter than the volume is padded with zeros.
    let end_of_data = 6 * MIB + 3;
    let truncated = sparse_disk()[..end_of_data].to_vec();
    let checksum_query = format!("sha256={}", hex::encode(Sha256::digest(&truncated)));
    let (status, _) = upload(&checksum_query, truncated).await;
    assert_eq!(status, 200);
    assert!(download().await == sparse_disk());

    // Refused uploads leave the volume unchanged. Besides a wrong checksum or size, the server refuses files
    // that are not raw disks. It recognises them by their magic bytes, which a fixed VHD has in its footer.
    let fixed_vhd = [vec![1; MIB - 100], b"conectix".to_vec(), vec![0; 504]].concat();
    for (query, body, expected_message) in [
        (checksum_query.as_str(), vec![1; MIB], "SHA-256 is"),
        ("", vec![1; 9 * MIB + 1], "volume resize data 10MiB"),
        ("", Vec::new(), "is empty"),
        ("", b"<!DOCTYPE html><html>404</html>".to_vec(), "an HTML page"),
        ("", b"7z\xbc\xaf\x27\x1c....".to_vec(), "a 7z archive"),
        ("", b"QFI\xfb\0\0\0\x03".to_vec(), "qcow2"),
        ("", b"\x1f\x8b\x08 cut".to_vec(), "gzip"),
        ("", fixed_vhd, "fixed VHD"),
        // The body lacks the magic bytes of the sparse transfer format.
        ("sparse=true", vec![1; MIB], "HSPARSE1"),
    ] {
        let expected_status = if body.len() > 9 * MIB { 413 } else { 400 };
        let (status, message) = upload(query, body).await;
        assert!(
            status == expected_status && message.contains(expected_message),
            "{expected_message}: {status} {message}"
        );
    }
    assert!(download().await == sparse_disk());

    // With `raw`, the qcow2 magic is stored as data.
    let (status, _) = upload("raw=true", b"QFI\xfb".to_vec()).await;
    assert_eq!(status, 200);
    assert!(download().await == [&b"QFI\xfb"[..], &vec![0; 9 * MIB - 4]].concat());

    // The uploads have left no temporary files behind.
    let incoming = cluster.data_dir_of("vmc-2").join("images/incoming");
    assert_eq!(std::fs::read_dir(incoming).unwrap().count(), 0);
    drop(agent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_of_a_vm_is_a_qcow2_file_that_qemu_reads_as_the_disk() {
    if Command::new("qemu-img").arg("--version").output().is_err() {
        return test_env::skip(format_args!("qemu-img is not installed"));
    }
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let agent = start_node(&cluster, &server, &client).await;
    client
        .create_vm(&project, &VmCreate::new("web", "tiny"), None)
        .await
        .unwrap();
    let vm = wait_until_settled(&client, &project, "web").await;
    agent
        .state
        .lock()
        .unwrap()
        .disks
        .insert(format!("{}/root", vm.id), sparse_disk());

    // Create an image from the running VM.
    let idempotent_client = client.with_idempotency_key("once");
    let golden = "golden".parse().unwrap();
    let image = idempotent_client
        .create_image(&project, &golden, "web")
        .await
        .unwrap();
    assert!(!image.public && image.size_bytes < MIB as u64, "{image:?}");
    assert!(
        image
            .warnings
            .iter()
            .any(|warning| warning.contains("was running"))
    );

    // A repeated request succeeds only with the same idempotency key.
    assert_eq!(
        idempotent_client
            .create_image(&project, &golden, "web")
            .await
            .unwrap(),
        image
    );
    let error = client.create_image(&project, &golden, "web").await.unwrap_err();
    assert!(error.to_string().contains("already exists"), "{error}");

    // The server stores the image in a file that is named after its SHA-256.
    let file = cluster.data_dir_of("vmc-1").join("images").join(&image.sha256);
    let raw = file.with_file_name("expected");
    std::fs::write(&raw, sparse_disk()).unwrap();
    assert_valid_qcow2_with_contents(&file, &raw);
    check_upload_needs_stopped_vm(&client, &project, &raw).await;
}

fn assert_valid_qcow2_with_contents(file: &Path, raw: &Path) {
    assert!(
        Command::new("qemu-img")
            .args(["check", "-q"])
            .arg(file)
            .status()
            .unwrap()
            .success()
    );
    let compare = Command::new("qemu-img")
        .args(["compare", "-q", "-F", "raw"])
        .args([file, raw])
        .status();
    assert!(compare.unwrap().success());
}

/// An upload into the volume of a running VM is refused. Expects the VM `web` to be running.
async fn check_upload_needs_stopped_vm(client: &PlasmaClient, project: &Name, raw: &Path) {
    client
        .create_volume(project, &volume_request("data", "local", 9))
        .await
        .unwrap();
    wait_for_volume_state(client, project, "data", VolumeState::Available).await;
    client.attach_volume(project, &name("data"), "web").await.unwrap();
    let skips_format_check = false;
    let ignore_progress = |_, _| {};
    let in_use = client
        .upload_volume(project, &name("data"), raw, skips_format_check, ignore_progress)
        .await;
    assert!(in_use.unwrap_err().to_string().contains("is not stopped"));
}
