//! Tests of image upload, deletion, replication between servers, and download by agents.

use std::collections::BTreeSet;

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::types::{ImageFormat, VmCreate};
use plasmavmc_client::{ClientError, ImageUpload, PlasmaClient};

use crate::agent::{SMALL, SimAgent, fetch_image};
use crate::harness::{Cluster, name, wait_until};
use crate::lifecycle::wait_until_deleted;

fn prepare_upload(cluster: &Cluster, image: &str, format: ImageFormat, bytes: &[u8]) -> ImageUpload {
    let path = cluster.data_dir().with_file_name(format!("upload-{image}"));
    std::fs::write(&path, bytes).unwrap();
    ImageUpload {
        name: name(image),
        format,
        path,
        sha256: None,
    }
}

/// Attempts an upload that must fail, and returns the error as `kind: message`.
async fn upload_error(client: &PlasmaClient, upload: &ImageUpload) -> String {
    let error = client.upload_image(upload, |_, _| {}).await.unwrap_err();
    let ClientError::Api { detail, .. } = &error else {
        panic!("{error:?}")
    };
    format!("{}: {}", detail.kind, detail.message)
}

/// Returns the file names in the server's `images` and `images/incoming` directories.
fn image_files(cluster: &Cluster) -> BTreeSet<String> {
    let images = cluster.data_dir().join("images");
    let list = |path| {
        std::fs::read_dir(path)
            .unwrap()
            .map(|file| file.unwrap().file_name())
    };
    list(images.clone())
        .chain(list(images.join("incoming")))
        .map(|name| name.into_string().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_and_broken_uploads_are_refused_and_leave_nothing() {
    let cluster = Cluster::start().await;
    let (_server, client, _) = cluster.start_default_server().await;
    let before = image_files(&cluster);
    let mut wrong_digest = prepare_upload(&cluster, "wrong", ImageFormat::Raw, b"abc");
    wrong_digest.sha256 = Some("0".repeat(64));
    let text = upload_error(&client, &wrong_digest).await;
    assert!(
        text.starts_with("invalid_argument: the image's SHA-256 is ba7816bf"),
        "{text}"
    );
    wrong_digest.sha256 = Some("abc".to_owned());
    assert_eq!(
        upload_error(&client, &wrong_digest).await,
        "invalid_argument: `abc` is not a SHA-256 digest"
    );

    // A qcow2 version 3 header whose backing file offset (bytes 8 to 15) is not zero.
    let mut backing = vec![0_u8; 512];
    backing[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    backing[15] = 1;
    let text = upload_error(
        &client,
        &prepare_upload(&cluster, "backing", ImageFormat::Qcow2, &backing),
    )
    .await;
    assert!(text.contains("names a backing file"), "{text}");

    // The test configuration limits images to 4 MiB.
    let text = upload_error(
        &client,
        &prepare_upload(&cluster, "large", ImageFormat::Raw, &vec![7; 5 << 20]),
    )
    .await;
    assert_eq!(
        text,
        "invalid_argument: the request body is larger than 4194304 bytes, the limit of this operation"
    );

    let text = upload_error(
        &client,
        &prepare_upload(&cluster, "tiny", ImageFormat::Raw, b"other bytes"),
    )
    .await;
    assert_eq!(
        text,
        "already_exists: a different image named `tiny` already exists"
    );

    assert_eq!(image_files(&cluster), before);
    assert_eq!(client.list_images().await.unwrap().items.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_unused_image_can_be_deleted_and_its_file_is_removed() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let first = client.get_image(&name("tiny")).await.unwrap();
    cluster.import_image(&client, "tiny").await;
    assert_eq!(
        client.get_image(&name("tiny")).await.unwrap(),
        first,
        "importing the same bytes again changes nothing"
    );

    // An image that a VM uses cannot be deleted.
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], SMALL).await;
    let request = VmCreate::new("web", "tiny");
    wait_until("the VM is placed", async || {
        client.create_vm(&project, &request, None).await.ok()
    })
    .await;
    let error = client.delete_image(&name("tiny")).await.unwrap_err();
    assert_eq!(error.kind(), Some(ErrorKind::FailedPrecondition));
    assert!(
        error
            .to_string()
            .contains("in use by VM `web` of project `default`"),
        "{error}"
    );
    let second = VmCreate::new("db", "tiny");
    client
        .create_vm(&project, &second, None)
        .await
        .expect("a refused deletion leaves the image usable");
    // VMs in the trash would hold the image.
    for vm in ["web", "db"] {
        client.purge_vm(&project, &name(vm)).await.unwrap();
        wait_until_deleted(&client, &project, vm).await;
    }

    // Once it is unused, the deletion removes its file and its records. Only the directory's fixed entries
    // remain.
    client.delete_image(&name("tiny")).await.unwrap();
    assert!(client.get_image(&name("tiny")).await.unwrap_err().is_not_found());
    assert_eq!(
        image_files(&cluster),
        BTreeSet::from([".lock".to_owned(), "incoming".to_owned()])
    );
    // The prefix matches both the image records and their names.
    let remaining = cluster.store.list("/plasmavmc/v1/image").await.unwrap();
    assert!(remaining.kvs.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_agents_can_fetch_images_and_they_can_start_at_any_offset() {
    let cluster = Cluster::start().await;
    let (server, client, _) = cluster.start_default_server().await;
    let bytes: Vec<u8> = (0..1_000_000_u32).map(|number| (number % 251) as u8).collect();
    let progress = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let reported_progress = progress.clone();
    let image = client
        .upload_image(
            &prepare_upload(&cluster, "big", ImageFormat::Raw, &bytes),
            move |sent, total| {
                assert_eq!(total, 1_000_000);
                reported_progress.store(sent, std::sync::atomic::Ordering::Relaxed);
            },
        )
        .await
        .unwrap();
    assert_eq!(progress.load(std::sync::atomic::Ordering::Relaxed), 1_000_000);
    assert_eq!(image.size_bytes, 1_000_000);
    assert_eq!(
        image.virtual_size_bytes, 1_000_448,
        "rounded up to 512-byte sectors"
    );

    let node = cluster.identity("node/node01");
    let hub = server.endpoint();
    assert!(fetch_image(&node, &hub, &image.sha256, 0).await.unwrap() == bytes);
    assert!(fetch_image(&node, &hub, &image.sha256, 999_990).await.unwrap() == bytes[999_990..]);
    let error_code = async |identity: &str, sha256: &str| {
        let identity = cluster.identity(identity);
        fetch_image(&identity, &hub, sha256, 0).await.unwrap_err().code()
    };
    assert_eq!(
        error_code("node/node01", &"0".repeat(64)).await,
        tonic::Code::NotFound
    );
    assert_eq!(
        error_code("node/node01", "../../pki/ca.key").await,
        tonic::Code::NotFound
    );
    assert_eq!(
        error_code("service/flashdns", &image.sha256).await,
        tonic::Code::PermissionDenied
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_outlives_the_server_that_it_was_imported_at() {
    let cluster = Cluster::start().await;
    let (first, client, _) = cluster.start_default_server().await;
    let node = cluster.identity("node/node01");
    // These are the contents that `import_image` gives the image `tiny`.
    let bytes = "tiny".repeat(1000).into_bytes();
    let sha256 = client.get_image(&name("tiny")).await.unwrap().sha256;
    let file = |server: &str| cluster.data_dir_of(server).join("images").join(&sha256);
    let wait_for_copy = async |server: &str| {
        wait_until("the image is replicated", async || {
            std::fs::read(file(server)).ok()
        })
        .await
    };

    // Corrupt the only copy, which a second server therefore does not replicate. Lacking a copy of its own,
    // that server forwards a fetch to the first one, and so returns the corrupt bytes.
    let corrupt_contents = b"rotten";
    std::fs::write(file("vmc-1"), corrupt_contents).unwrap();
    let second = cluster.start_server("vmc-2").await;
    let offset = 2;
    let fetch_via_second = async || fetch_image(&node, &second.endpoint(), &sha256, offset).await.ok();
    assert_eq!(
        wait_until("the fetch is forwarded to the first server", fetch_via_second).await,
        corrupt_contents[offset as usize..]
    );

    // Importing the same image again repairs the file, and the second server replicates it.
    cluster.import_image(&client, "tiny").await;
    assert!(wait_for_copy("vmc-2").await == bytes);

    // After the first server has died, a third one replicates the image from the second.
    first.kill();
    let third = cluster.start_server("vmc-3").await;
    assert!(wait_for_copy("vmc-3").await == bytes);
    assert!(fetch_image(&node, &third.endpoint(), &sha256, 0).await.unwrap() == bytes);

    // A deletion removes the copies on all live servers.
    let client = cluster.client(&third, &cluster.user_token("ada", Role::Admin, Node::Root));
    client.delete_image(&name("tiny")).await.unwrap();
    wait_until("the copies are gone", async || {
        (!file("vmc-2").exists() && !file("vmc-3").exists()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_copy_does_not_block_replication_of_an_intact_one() {
    let cluster = Cluster::start().await;
    let (_first, client, _) = cluster.start_default_server().await;
    let sha256 = client.get_image(&name("tiny")).await.unwrap().sha256;
    let file = |server: &str| cluster.data_dir_of(server).join("images").join(&sha256);
    let wait_for_copy = async |server: &str| {
        wait_until("the image is replicated", async || {
            std::fs::read(file(server)).ok()
        })
        .await
    };
    let _second = cluster.start_server("vmc-2").await;
    let intact = wait_for_copy("vmc-2").await;

    // The order in which peers are tried depends on their ports, so damage each copy in turn.
    for (damaged, new_server) in [("vmc-1", "vmc-3"), ("vmc-2", "vmc-4")] {
        std::fs::write(file(damaged), "damaged").unwrap();
        let server = cluster.start_server(new_server).await;
        assert!(wait_for_copy(new_server).await == intact);
        server.kill();
        std::fs::write(file(damaged), &intact).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_sets_a_damaged_copy_aside_and_replaces_it_once_an_intact_one_is_reachable() {
    let cluster = Cluster::start().await;
    let (first, client, _) = cluster.start_default_server().await;
    let sha256 = client.get_image(&name("tiny")).await.unwrap().sha256;
    let file = cluster.data_dir_of("vmc-2").join("images").join(&sha256);
    let set_aside = file.with_extension("damaged");
    let mut config = Cluster::default_config();
    config.scrub_interval_s = Some(1);
    let _second = cluster.start_server_with("vmc-2", config).await;
    let intact = wait_until("the image is replicated", async || std::fs::read(&file).ok()).await;

    // An intact file stays, and only gets a new time.
    let created = file.metadata().unwrap();
    wait_until("the file is checked", async || {
        (file.metadata().unwrap().modified().unwrap() > created.modified().unwrap()).then_some(())
    })
    .await;

    first.stop().await;
    let mut damaged = intact.clone();
    *damaged.last_mut().unwrap() ^= 1;
    std::fs::write(&file, &damaged).unwrap();
    let kept = wait_until("the file is set aside", async || std::fs::read(&set_aside).ok()).await;
    assert!(kept == damaged && !file.exists());

    let _first = cluster.start_server("vmc-1").await;
    wait_until("the file is repaired", async || {
        (!set_aside.exists()).then_some(())
    })
    .await;
    assert!(std::fs::read(&file).unwrap() == intact);
}

/// A small tmpfs that is unmounted when dropped.
struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    /// Mounts the tmpfs. Returns `None` if this process may not mount file systems.
    fn mount(mount_point: &std::path::Path, size: &str) -> Option<Self> {
        std::fs::create_dir_all(mount_point).unwrap();
        let mount = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "none"])
            .arg(mount_point)
            .stderr(std::process::Stdio::null())
            .status();
        let is_mounted = mount.is_ok_and(|status| status.success());
        is_mounted.then(|| Self(mount_point.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount")
            .arg("--lazy")
            .arg(&self.0)
            .status();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_is_reported_and_leaves_no_partial_file() {
    let cluster = Cluster::start().await;
    let Some(_disk) = SmallDisk::mount(&cluster.data_dir(), "1m") else {
        test_env::unsupported("mounting a small disk needs privileges");
        return;
    };
    let (_server, client, _) = cluster.start_default_server().await;
    let before = image_files(&cluster);
    let text = upload_error(
        &client,
        &prepare_upload(&cluster, "big", ImageFormat::Raw, &vec![7; 3 << 20]),
    )
    .await;
    assert_eq!(text, "resource_exhausted: the disk for images is full");
    assert_eq!(image_files(&cluster), before);
    cluster.import_image(&client, "small").await;
}
