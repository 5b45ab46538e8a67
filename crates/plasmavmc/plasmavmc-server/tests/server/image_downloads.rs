//! Tests of images that the server downloads from a URL, and of uploads without a digest.

use axum::routing::get;
use iam_client::{Node, Role};
use serde_json::{Value, json};
use sha2::{Digest, Sha256, Sha512};

use crate::harness::{Cluster, name};

const DEBIAN_IMAGE_DIR: &str = "/images/cloud/trixie/latest";

/// Returns a minimal disk image: one sector with a boot signature.
fn disk() -> Vec<u8> {
    [vec![7; 510], vec![0x55, 0xaa]].concat()
}

/// Returns the URL of a local mirror, and the future that serves it. The mirror has [`disk`] and its checksum
/// at Debian's paths.
async fn start_mirror() -> (String, impl Future<Output = ()>) {
    // The checksum file also lists another image, with a made-up digest.
    let sums = format!(
        "{}  other.qcow2\n{}  debian-13-generic-amd64.qcow2\n",
        "1".repeat(128),
        hex::encode(Sha512::digest(disk()))
    );
    let router = axum::Router::new()
        .route(
            &format!("{DEBIAN_IMAGE_DIR}/SHA512SUMS"),
            get(move || std::future::ready(sums.clone())),
        )
        .route(
            &format!("{DEBIAN_IMAGE_DIR}/debian-13-generic-amd64.qcow2"),
            get(|| async { disk() }),
        );
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (url, async { axum::serve(listener, router).await.unwrap() })
}

async fn check_imports(mirror: &str) {
    let cluster = Cluster::start().await;
    let (server, client, project) = cluster.start_default_server().await;
    let project_id = cluster.iam.authorizer().project(&name("default")).unwrap().id;
    let admin = cluster.user_token("rita", Role::Admin, Node::Root);
    let tenant = cluster.user_token("olga", Role::Admin, Node::Project(project_id));
    let http = cluster.http_client();
    let base = format!("https://{}/v1/projects/default", server.address);
    let assert_download = async |token: &str, body: Value, expected_status: u16, expected_text: &str| {
        let request = http.post(format!("{base}/image-downloads")).bearer_auth(token);
        let response = request.json(&body).send().await.unwrap();
        let actual_status = response.status().as_u16();
        let actual_text = response.text().await.unwrap();
        assert_eq!(actual_status, expected_status, "{body}: {actual_text}");
        assert!(actual_text.contains(expected_text), "{body}: {actual_text}");
    };
    let url = format!("{mirror}{DEBIAN_IMAGE_DIR}/debian-13-generic-amd64.qcow2");
    let sums = format!("{mirror}{DEBIAN_IMAGE_DIR}/SHA512SUMS");
    let sha256 = hex::encode(Sha256::digest(disk()));

    // Downloading from a custom URL or mirror needs a permission that a project's administrator lacks.
    let by_url = json!({"name": "by-url", "url": url, "checksum": sha256});
    let by_name = json!({"name": "debian-13", "catalog": "debian-13", "mirror": mirror});
    for body in [by_url, by_name] {
        assert_download(&tenant, body.clone(), 403, "vmc.image.import").await;
        assert_download(&admin, body, 201, &sha256).await;
    }

    // A custom checksum URL needs the same permission as a custom image URL.
    let custom_checksum_url = json!({"name": "x", "catalog": "rocky-9", "checksum": sums});
    assert_download(&tenant, custom_checksum_url, 403, "vmc.image.import").await;

    // A download is refused if it cannot be verified, has the wrong digest or has no valid source. A checksum
    // of 64 digits is a SHA-256, and one of 128 digits a SHA-512.
    for (body, status, text) in [
        (json!({"name": "x", "url": url}), 400, "securely"),
        (
            json!({"name": "x", "url": url, "checksum": "2".repeat(64)}),
            400,
            "SHA-256 is",
        ),
        (
            json!({"name": "x", "url": url, "checksum": "2".repeat(128)}),
            400,
            "SHA-512 is",
        ),
        (
            json!({"name": "x", "url": format!("{mirror}/none"), "checksum": sha256}),
            412,
            "404",
        ),
        (json!({"name": "x", "catalog": "none"}), 400, "catalog has no"),
        (json!({"name": "x"}), 400, "either"),
    ] {
        assert_download(&admin, body, status, text).await;
    }

    // An upload needs no digest, because the server computes it.
    let upload = http.put(format!("{base}/images/uploaded")).bearer_auth(&tenant);
    let response = upload.body(disk()).send().await.unwrap();
    assert_eq!(response.json::<Value>().await.unwrap()["sha256"], sha256);
    let images = client.list_project_images(&project).await.unwrap().items;
    let names: Vec<_> = images.iter().map(|image| image.name.as_str()).collect();
    assert_eq!(names, ["by-url", "debian-13", "tiny", "uploaded"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downloads_are_verified_and_only_administrators_choose_the_address() {
    let (url, serve) = start_mirror().await;

    // The mirror serves for as long as the checks run.
    tokio::select! {
        () = serve => panic!("the mirror stopped"),
        () = Box::pin(check_imports(&url)) => {}
    }
}
