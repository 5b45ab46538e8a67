//! Runs the unmodified Rust crate `etcd-client` against three members, with TLS and authentication enabled.
//!
//! There are two suites: a tour of the crate's whole API (`tests/compat/etcd-client` in the workspace), and
//! the crate's own published tests. The crate needs protoc; without it, both print a message and are skipped.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::Arc,
};

use crate::common::Cluster;
use chainfire_client::wire::etcdserverpb::{self as pb, auth_client::AuthClient};
use futures::{StreamExt, stream};
use hearth_service::{config::TlsConfig, tls};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    },
};

/// Number of steps that the tour runs with the argument `all`. Each prints one line.
const TOUR_STEP_COUNT: usize = 19;

/// The address that is hard-coded in the crate's own tests.
const UPSTREAM_TEST_ADDRESS: &str = "localhost:2379";

#[tokio::test(flavor = "multi_thread")]
async fn etcd_client_api_tour_passes() {
    if test_env::requires_full("building the etcd-client crate") {
        return;
    }
    let Some(program) = build_tour() else {
        println!(
            "SKIPPED: the etcd-client crate needs protoc (apt-get install protobuf-compiler libprotobuf-dev)"
        );
        return;
    };
    let cluster = Cluster::start_with(3, "bcrypt_cost = 4\nauth_token_ttl_s = 3").await;
    // The tour has its own timeout for each step, so none is needed here.
    let files = cluster.issue_certificate("tour");
    let out = Command::new(program)
        .arg(cluster.endpoints().join(","))
        .arg("all")
        .args([&files.ca, &files.cert, &files.key])
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&out.stdout);
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{stdout}{stderr}\n{}", cluster.logs());
    assert_eq!(stdout.lines().count(), TOUR_STEP_COUNT, "{stdout}");
}

/// Runs the crate's published tests. They connect to one address in plain text and without a user, so a
/// tunnel adds TLS, and the common name of its certificate identifies the user. The authentication tests
/// enable and disable authentication themselves.
#[tokio::test(flavor = "multi_thread")]
async fn etcd_client_upstream_tests_pass() {
    if test_env::requires_full("the etcd-client crate's own test suite") {
        return;
    }
    // Building the tour shows whether the crate can be built here at all.
    if build_tour().is_none() {
        println!("SKIPPED: the etcd-client crate needs protoc");
        return;
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    create_upstream_test_package(dir.path(), &listener.local_addr().unwrap().to_string());

    // The crate's tests expect a root user with this password.
    let cluster = Cluster::start_with(3, "bcrypt_cost = 4\nauth_token_ttl_s = 2").await;
    let mut auth = AuthClient::connect(format!("http://{}", cluster.members[0].client))
        .await
        .unwrap();
    let root = pb::AuthUserAddRequest {
        name: "root".into(),
        password: "rootpwd".into(),
        ..Default::default()
    };
    auth.user_add(root).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    auth.user_grant_role(grant).await.unwrap();

    // Runs tests through a tunnel to `member`. The tunnel's client certificate has `common_name`.
    let assert_tests_pass_via = async |member: usize, common_name: &str, test_args: &[&str]| {
        let member_address = &cluster.members[member].client;
        let files = cluster.issue_certificate(common_name);
        let tests = run_upstream_tests(dir.path(), test_args);
        let out = tokio::select! {
            out = tests => out,
            () = tunnel(&listener, member_address, &files) => unreachable!("the tunnel runs forever"),
        };
        let stdout = String::from_utf8_lossy(&out.stdout);
        let stderr = String::from_utf8_lossy(&out.stderr);
        println!("{stdout}");
        assert!(out.status.success(), "{stderr}\n{}", cluster.logs());
    };

    // The authentication tests sign in by themselves, so their certificate names no user.
    assert_tests_pass_via(0, "nobody", &["test_auth"]).await;

    // The remaining tests run as root with authentication enabled. One of them transfers leadership, and only
    // the leader accepts that request.
    let leader = cluster.leader().await;
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    // Include the tests that the crate ignores because they need etcd 3.7. Skip `test_cluster`, which needs a
    // host named `node4`.
    let remaining_tests = ["--include-ignored", "--skip=test_auth", "--skip=test_cluster"];
    assert_tests_pass_via(leader, "root", &remaining_tests).await;
}

/// Creates a package in `dir` with a copy of the crate's tests that connects to `address`.
fn create_upstream_test_package(dir: &Path, address: &str) {
    // An empty library with the tour's dependencies, which include the crate.
    let tour_package = tour_dir();
    for file in ["Cargo.toml", "Cargo.lock"] {
        fs::copy(tour_package.join(file), dir.join(file)).unwrap();
    }
    fs::create_dir(dir.join("src")).unwrap();
    fs::write(dir.join("src/lib.rs"), "").unwrap();

    // Find the crate's sources, which cargo has downloaded.
    let out = cargo("metadata", &tour_package)
        .args(["--format-version=1"])
        .output()
        .unwrap();
    let metadata: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let upstream_package = packages.iter().find(|package| package["name"] == "etcd-client");
    let manifest = upstream_package.unwrap()["manifest_path"].as_str().unwrap();
    let upstream_tests = Path::new(manifest).with_file_name("tests");

    fs::create_dir(dir.join("tests")).unwrap();
    for file in fs::read_dir(upstream_tests).unwrap() {
        let file = file.unwrap();
        let text = fs::read_to_string(file.path()).unwrap();
        let text = text.replace(UPSTREAM_TEST_ADDRESS, address);
        fs::write(dir.join("tests").join(file.file_name()), text).unwrap();
    }
}

async fn run_upstream_tests(dir: &Path, test_args: &[&str]) -> Output {
    let mut tests = cargo("test", dir);
    tests.args(["--no-fail-fast", "--"]).args(test_args);
    tokio::task::spawn_blocking(move || tests.output().unwrap())
        .await
        .unwrap()
}

/// Forwards each accepted connection to `member` over TLS, with the client certificate in `files`.
async fn tunnel(listener: &TcpListener, member: &str, files: &TlsConfig) {
    let certificates = CertificateDer::pem_file_iter(&files.cert).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(tls::roots(&files.ca).unwrap())
        .with_client_auth_cert(
            certificates.map(Result::unwrap).collect(),
            PrivateKeyDer::from_pem_file(&files.key).unwrap(),
        )
        .unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    let forward = async |mut client: TcpStream| {
        let server = TcpStream::connect(member).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let mut server = connector.connect(name, server).await.unwrap();
        // Either side may close the connection, so errors are ignored.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    };
    let connections = stream::repeat(()).then(|()| async { listener.accept().await.unwrap().0 });
    let no_concurrency_limit = None;
    connections
        .for_each_concurrent(no_concurrency_limit, forward)
        .await;
}

/// The directory of the tour. It is a separate workspace because `etcd-client` needs protoc to build.
fn tour_dir() -> PathBuf {
    // This crate is `ROOT/crates/chainfire/chainfire-server`.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    root.join("tests/compat/etcd-client")
}

/// The target directory for these builds, inside the workspace's own target directory.
fn compat_target_dir() -> PathBuf {
    let test_binary = std::env::current_exe().unwrap();
    // The binary is `TARGET/PROFILE/deps/NAME`.
    test_binary.ancestors().nth(3).unwrap().join("compat")
}

fn cargo(subcommand: &str, dir: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        .args([subcommand, "--locked", "--quiet", "--manifest-path"])
        .arg(dir.join("Cargo.toml"))
        .env("CARGO_TARGET_DIR", compat_target_dir());
    command
}

/// Builds the tour and returns the path of its binary, or `None` if protoc or its includes are missing.
fn build_tour() -> Option<PathBuf> {
    let has_protoc = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join("protoc").is_file()));
    if !has_protoc || !Path::new("/usr/include/google/protobuf/empty.proto").is_file() {
        return None;
    }
    let out = cargo("build", &tour_dir()).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    Some(compat_target_dir().join("debug/etcd-client-tour"))
}
