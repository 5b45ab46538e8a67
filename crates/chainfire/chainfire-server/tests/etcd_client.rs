//! The Rust crate `etcd-client`, unmodified, against three members over TLS with users and roles on: a tour through
//! everything that it offers (`tests/compat/etcd-client` of the workspace), and the tests that it was published with.
//! Skipped, with a line that says so, where protoc is not installed, which that crate needs.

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

/// Steps of the tour with `all`.
const STEPS: usize = 19;

/// The address that the crate's own tests know.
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
    // Its own limit on each step ends it.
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

/// The tests that the crate was published with. They know one address, in plain text, and no user: a tunnel makes TLS of it,
/// and the certificate's name is the user. Those about signing in switch auth on and off by themselves.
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
            () = tunnel(&listener, member, &files) => unreachable!("it has no end"),
        };
        let said = String::from_utf8_lossy(&out.stdout);
        let errors = String::from_utf8_lossy(&out.stderr);
        println!("{said}");
        assert!(out.status.success(), "{errors}\n{}", cluster.logs());
    };
    run(0, "nobody", &["test_auth"]).await;
    // One of the others moves the leader, which only the leader does.
    let leader = cluster.leader().await;
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    // Ignored are those that need etcd 3.7, and one that needs a machine `node4`.
    let rest = ["--include-ignored", "--skip=test_auth", "--skip=test_cluster"];
    run(leader, "root", &rest).await;
}

/// Makes a package of the crate's tests, for another address.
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

/// Carries what comes in to a member, over TLS with this certificate.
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
        // Either side may hang up.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    };
    stream::repeat(())
        .then(|()| async { listener.accept().await.unwrap().0 })
        .for_each_concurrent(None, carry)
        .await;
}

/// The tour's folder: a workspace of its own, because its crate wants protoc.
fn compat() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    root.join("tests/compat/etcd-client")
}

/// What is built there: beside our own programs.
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
