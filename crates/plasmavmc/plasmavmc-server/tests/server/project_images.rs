//! API tests of project-owned images, publishing and format conversion.
//!
//! Olga works in the project `default` and Eve in the project `other`. `root` is a cluster administrator.
//! Every cluster starts with the public image `tiny`.

use std::process::Command;

use hearth_types::ErrorKind;
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::images::{ImageImport, ImageName};
use plasmavmc_client::types::{ImageFormat, VmCreate, VmRescue, VolumeCreate};

use crate::agent::{SimAgent, WITH_VOLUMES, fetch_image};
use crate::harness::{Cluster, Server, assert_refused, name, wait_until};

/// Part of the error message for an image that does not exist or that the caller's project cannot see.
const IMAGE_NOT_FOUND_HINT: &str = "list images with";

fn parse_image_name(text: &str) -> ImageName {
    text.parse().unwrap()
}

/// Writes a one-sector disk that begins with `content`, and returns the request that imports it.
fn disk_import(cluster: &Cluster, image_name: &str, content: &str) -> ImageImport {
    let mut bytes = content.as_bytes().to_vec();
    bytes.resize(510, 0);
    let boot_signature = b"\x55\xaa";
    bytes.extend(boot_signature);
    let path = cluster.data_dir().with_file_name(format!("upload-{content}"));
    std::fs::write(&path, bytes).unwrap();
    ImageImport {
        name: parse_image_name(image_name),
        format: None,
        path,
        sha256: None,
    }
}

/// Returns the clients of Olga, an operator of the project `default`, and of Eve, an administrator of the new
/// project `other`.
fn tenant_clients(cluster: &Cluster, server: &Server) -> (PlasmaClient, PlasmaClient) {
    let default_id = cluster.iam.authorizer().project(&name("default")).unwrap().id;
    let other_id = cluster.iam.project("other").unwrap();
    let olga_token = cluster.user_token("olga", Role::Operator, Node::Project(default_id));
    let olga = cluster.client(server, &olga_token);
    let eve_token = cluster.user_token("eve", Role::Admin, Node::Project(other_id));
    let eve = cluster.client(server, &eve_token);
    (olga, eve)
}

/// Returns the names of the images that `project` sees. Private images have the suffix ` (own)`.
async fn image_names(client: &PlasmaClient, project: &str) -> Vec<String> {
    let images = client.list_project_images(&name(project)).await.unwrap().items;
    let suffix = |public| if public { "" } else { " (own)" };
    images
        .iter()
        .map(|image| format!("{}{}", image.name, suffix(image.public)))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_image_is_hidden_from_other_projects_until_it_is_published() {
    let cluster = Cluster::start().await;
    let (server, root, default) = cluster.start_default_server().await;
    let (olga, eve) = tenant_clients(&cluster, &server);
    let other = name("other");
    let secret = parse_image_name("web-1.2");
    let _agent = SimAgent::start(&cluster, "node01", vec![server.endpoint()], WITH_VOLUMES).await;

    // Olga imports a private image and creates a VM from it.
    let upload = disk_import(&cluster, "web-1.2", "secret");
    let imported = olga
        .import_project_image(&default, &upload, |_, _| {})
        .await
        .unwrap();
    assert_eq!(image_names(&olga, "default").await, ["tiny", "web-1.2 (own)"]);
    let request = VmCreate::new("web", "web-1.2");
    let vm = wait_until("the VM is placed", async || {
        olga.create_vm(&default, &request, None).await.ok()
    })
    .await;
    assert_eq!(vm.image.as_str(), "web-1.2");
    assert_eq!(vm.image_id, imported.id);

    // Eve needs a VM of her own, to try the image as a rescue image.
    eve.create_vm(&other, &VmCreate::new("own", "tiny"), None)
        .await
        .unwrap();

    // Checks that Eve's project cannot reach the image by any route, name or id.
    let assert_hidden = async || {
        assert_eq!(image_names(&eve, "other").await, ["tiny"]);
        assert_eq!(eve.list_images().await.unwrap().items.len(), 1);
        assert_refused(eve.list_project_images(&default).await, "no project");
        assert_refused(eve.get_project_image(&default, &secret).await, "no project");
        assert_refused(eve.get_project_image(&other, &secret).await, IMAGE_NOT_FOUND_HINT);
        // An image's label is its name with the dots replaced by hyphens. It refers to the same image.
        assert_refused(eve.get_image(secret.label()).await, IMAGE_NOT_FOUND_HINT);
        let result = eve.delete_project_image(&other, &secret).await;
        assert_refused(result, IMAGE_NOT_FOUND_HINT);
        let id = imported.id.to_string();
        for image in ["web-1.2", "web-1-2", &id, "default/web-1.2"] {
            let result = eve.create_vm(&other, &VmCreate::new("spy", image), None).await;
            assert_refused(result, IMAGE_NOT_FOUND_HINT);
            let rescue = VmRescue {
                image: image.to_owned(),
            };
            let result = eve.rescue_vm(&other, &name("own"), &rescue).await;
            assert_refused(result, IMAGE_NOT_FOUND_HINT);
            let volume: VolumeCreate =
                serde_json::from_value(serde_json::json!({"name": "spy", "image": image})).unwrap();
            assert_refused(eve.create_volume(&other, &volume).await, IMAGE_NOT_FOUND_HINT);
        }

        // A server that predates private images reads these prefixes, so they must hold only the public
        // image.
        for prefix in ["/plasmavmc/v1/images/", "/plasmavmc/v1/imagenames/"] {
            assert_eq!(cluster.store.list(prefix).await.unwrap().kvs.len(), 1, "{prefix}");
        }
    };
    assert_hidden().await;

    // Once a cluster administrator has published it, every project can use it, but none can change it.
    let result = olga.publish_image(&default, &secret).await;
    assert_refused(result, "may not do `vmc.image.publish`");
    // Publishing is idempotent.
    for _ in 0..2 {
        let published = root.publish_image(&default, &secret).await.unwrap();
        assert_eq!(published.id, imported.id);
        assert!(published.public);
    }
    assert_eq!(image_names(&eve, "other").await, ["tiny", "web-1.2"]);
    assert_eq!(
        eve.get_image(secret.label()).await.unwrap().name.as_str(),
        "web-1-2"
    );
    eve.create_vm(&other, &VmCreate::new("peek", "web-1.2"), None)
        .await
        .unwrap();
    let result = eve.unpublish_image(&other, &secret).await;
    assert_refused(result, "may not do `vmc.image.publish`");
    let result = olga.delete_project_image(&default, &secret).await;
    assert_refused(result, IMAGE_NOT_FOUND_HINT);

    // Unpublishing hides the image again. Eve's VM `peek` still blocks its deletion.
    assert!(!root.unpublish_image(&default, &secret).await.unwrap().public);
    assert_hidden().await;
    olga.delete_vm(&default, &name("web")).await.unwrap();
    crate::lifecycle::wait_until_deleted(&olga, &default, "web").await;
    let result = olga.delete_project_image(&default, &secret).await;
    assert_refused(result, "in use by a VM of another project;");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_share_image_names_and_files_without_interference() {
    let cluster = Cluster::start().await;
    let (server, root, default) = cluster.start_default_server().await;
    let (olga, eve) = tenant_clients(&cluster, &server);
    let other = name("other");
    let tiny = parse_image_name("tiny");
    let upload = disk_import(&cluster, "tiny", "ours");

    // Idempotency keys are scoped to a project, so these are two separate requests.
    let olga_with_key = olga.with_idempotency_key("k");
    let eve_with_key = eve.with_idempotency_key("k");
    let default_image = olga_with_key
        .import_project_image(&default, &upload, |_, _| {})
        .await
        .unwrap();
    let other_image = eve_with_key
        .import_project_image(&other, &upload, |_, _| {})
        .await
        .unwrap();
    assert_ne!(default_image.id, other_image.id);

    // The private `tiny` takes precedence over the public one. It can be neither published nor replaced.
    assert_eq!(image_names(&olga, "default").await, ["tiny (own)", "tiny"]);
    assert_eq!(
        olga.get_project_image(&default, &tiny).await.unwrap(),
        default_image
    );
    let result = root.publish_image(&default, &tiny).await;
    assert_refused(result, "both as a public image");
    let different = disk_import(&cluster, "tiny", "different");
    let result = olga.import_project_image(&default, &different, |_, _| {}).await;
    assert_refused(result, "a different image named");

    // Start a second server with a size limit that has room for only one image of 512 bytes.
    let mut config = Cluster::default_config();
    config.max_project_image_bytes = 1000;
    let second_server = cluster.start_server_with("vmc-2", config).await;
    let image_file = |server: &str| {
        cluster
            .data_dir_of(server)
            .join("images")
            .join(&default_image.sha256)
    };
    wait_until("the image is replicated", async || {
        image_file("vmc-2").exists().then_some(())
    })
    .await;
    let limited_client = cluster.client(
        &second_server,
        &cluster.user_token("ada", Role::Admin, Node::Root),
    );

    // The limit refuses a new image, but not a repeated import.
    assert_eq!(
        limited_client
            .import_project_image(&default, &upload, |_, _| {})
            .await
            .unwrap(),
        default_image
    );
    let over_limit = disk_import(&cluster, "more", "more");
    let result = limited_client
        .import_project_image(&default, &over_limit, |_, _| {})
        .await;
    assert_eq!(result.unwrap_err().kind(), Some(ErrorKind::ResourceExhausted));

    // The file is deleted with the last image that has these bytes.
    olga.delete_project_image(&default, &tiny).await.unwrap();
    assert!(olga.get_project_image(&default, &tiny).await.unwrap().public);
    assert!(
        image_file("vmc-1").exists(),
        "the other project still has these bytes"
    );
    eve.delete_project_image(&other, &tiny).await.unwrap();
    wait_until("the copies are gone", async || {
        (!image_file("vmc-1").exists() && !image_file("vmc-2").exists()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_unpacks_and_converts_on_both_routes() {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let mut upload = disk_import(&cluster, "packed", "boot");

    // Turn the raw disk into an xz-compressed VMDK at the same path. `$0` is that path.
    let script = "qemu-img convert -f raw -O vmdk $0 $0.vmdk && xz < $0.vmdk > $0";
    assert!(
        Command::new("sh")
            .args(["-c", script])
            .arg(&upload.path)
            .status()
            .unwrap()
            .success()
    );

    // The project route stores the upload as qcow2 and records the original formats.
    let imported = client
        .import_project_image(&project, &upload, |_, _| {})
        .await
        .unwrap();
    assert_eq!(imported.format, ImageFormat::Qcow2);
    assert_eq!(imported.virtual_size_bytes, 512);
    let source = imported.source.clone().unwrap();
    assert_eq!(source.formats, ["xz", "vmdk"]);
    assert_ne!(source.sha256, imported.sha256);

    // A node downloads the converted file.
    let node = cluster.identity("node/node01");
    let offset = 0;
    let stored = fetch_image(&node, &server.endpoint(), &imported.sha256, offset)
        .await
        .unwrap();
    let qcow2_magic = b"QFI\xfb";
    assert!(stored.starts_with(qcow2_magic) && stored.len() as u64 == imported.size_bytes);

    // A repeated import returns the existing image.
    assert_eq!(
        client
            .import_project_image(&project, &upload, |_, _| {})
            .await
            .unwrap(),
        imported
    );

    // The public route converts too. It ignores a declared format of raw, because older clients declare every
    // format other than qcow2 as raw.
    upload.format = Some(ImageFormat::Raw);
    let public = client.import_public_image(&upload, |_, _| {}).await.unwrap();
    assert_eq!(public.format, ImageFormat::Qcow2);
    assert_eq!(public.sha256, imported.sha256);

    // A downloaded error page is refused and leaves no temporary file.
    std::fs::write(&upload.path, "<html>404</html>").unwrap();
    let result = client.import_public_image(&upload, |_, _| {}).await;
    assert_refused(result, "an HTML page");
    let incoming = std::fs::read_dir(cluster.data_dir().join("images/incoming")).unwrap();
    assert_eq!(incoming.count(), 0);
}
