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
const STEPS: usize = 19;

/// The address that is hard-coded in the crate's own tests.
const THEIR_ADDRESS: &str = "localhost:2379";

#[tokio::test(flavor = "multi_thread")]
async fn the_whole_tour() {
    if test_env::requires_full("building the etcd-client crate") {
        return;
    }
    let Some(program) = build() else {
        println!(
            "SKIPPED: the etcd-client crate needs protoc (apt-get install protobuf-compiler libprotobuf-dev)"
        );
        return;
    };
    let cluster = Cluster::start_with(3, "bcrypt_cost = 4\nauth_token_ttl_s = 3").await;
    // The tour has its own timeout for each step, so none is needed here.
    let files = cluster.named("tour");
    let out = Command::new(program)
        .arg(cluster.endpoints().join(","))
        .arg("all")
        .args([&files.ca, &files.cert, &files.key])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&out.stdout);
    let errors = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{said}{errors}\n{}", cluster.logs());
    assert_eq!(said.lines().count(), STEPS, "{said}");
}

/// Runs the crate's published tests. They connect to one address in plain text and without a user, so a
/// tunnel adds TLS, and the common name of its certificate identifies the user. The authentication tests
/// enable and disable authentication themselves.
#[tokio::test(flavor = "multi_thread")]
async fn the_tests_of_the_crate_itself() {
    if test_env::requires_full("the etcd-client crate's own test suite") {
        return;
    }
    if build().is_none() {
        println!("SKIPPED: the etcd-client crate needs protoc");
        return;
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    lay_out(folder.path(), &listener.local_addr().unwrap().to_string());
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

    let run = async |member: usize, name: &str, words: &[&str]| {
        let member = &cluster.members[member].client;
        let files = cluster.named(name);
        let tests = own_tests(folder.path(), words);
        let out = tokio::select! {
            out = tests => out,
            () = tunnel(&listener, member, &files) => unreachable!("the tunnel runs forever"),
        };
        let said = String::from_utf8_lossy(&out.stdout);
        let errors = String::from_utf8_lossy(&out.stderr);
        println!("{said}");
        assert!(out.status.success(), "{errors}\n{}", cluster.logs());
    };
    run(0, "nobody", &["test_auth"]).await;
    // One of the remaining tests transfers leadership, and only the leader accepts that request.
    let leader = cluster.leader().await;
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    // The crate marks the tests that need etcd 3.7 as ignored, and one test that needs a host named `node4`.
    let rest = ["--include-ignored", "--skip=test_auth", "--skip=test_cluster"];
    run(leader, "root", &rest).await;
}

/// Creates a package in `dir` with a copy of the crate's tests that connects to `address`.
fn lay_out(folder: &Path, address: &str) {
    let ours = compat();
    for file in ["Cargo.toml", "Cargo.lock"] {
        fs::copy(ours.join(file), folder.join(file)).unwrap();
    }
    fs::create_dir(folder.join("src")).unwrap();
    fs::write(folder.join("src/lib.rs"), "").unwrap();
    let out = cargo("metadata", &ours)
        .args(["--format-version=1"])
        .output()
        .unwrap();
    let metadata: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let theirs = packages.iter().find(|package| package["name"] == "etcd-client");
    let manifest = theirs.unwrap()["manifest_path"].as_str().unwrap();
    let tests = Path::new(manifest).with_file_name("tests");
    fs::create_dir(folder.join("tests")).unwrap();
    for file in fs::read_dir(tests).unwrap() {
        let file = file.unwrap();
        let text = fs::read_to_string(file.path()).unwrap();
        let text = text.replace(THEIR_ADDRESS, address);
        fs::write(folder.join("tests").join(file.file_name()), text).unwrap();
    }
}

async fn own_tests(folder: &Path, words: &[&str]) -> Output {
    let mut tests = cargo("test", folder);
    tests.args(["--no-fail-fast", "--"]).args(words);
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
    let carry = async |mut client: TcpStream| {
        let server = TcpStream::connect(member).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let mut server = connector.connect(name, server).await.unwrap();
        // Either side may close the connection, so errors are ignored.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    };
    stream::repeat(())
        .then(|()| async { listener.accept().await.unwrap().0 })
        .for_each_concurrent(None, carry)
        .await;
}

/// The directory of the tour. It is a separate workspace because `etcd-client` needs protoc to build.
fn compat() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    root.join("tests/compat/etcd-client")
}

/// The target directory for these builds, inside the workspace's own target directory.
fn target() -> PathBuf {
    let own = std::env::current_exe().unwrap();
    own.ancestors().nth(3).unwrap().join("compat")
}

fn cargo(verb: &str, folder: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        .args([verb, "--locked", "--quiet", "--manifest-path"])
        .arg(folder.join("Cargo.toml"))
        .env("CARGO_TARGET_DIR", target());
    command
}

/// Builds the tour and returns the path of its binary, or `None` if protoc or its includes are missing.
fn build() -> Option<PathBuf> {
    let found = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join("protoc").is_file()));
    if !found || !Path::new("/usr/include/google/protobuf/empty.proto").is_file() {
        return None;
    }
    let out = cargo("build", &compat()).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    Some(target().join("debug/etcd-client-tour"))
}
