//! The cloud controller and the CSI driver: their Go tests against a real cluster, and a real Kubernetes whose nodes
//! are guests.
//!
//! Covers: kubernetes/, sdk/, plasmavmc-agent::net::api_relay

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_tests::lan::Lan;
use hearth_tests::{Cmd, Platform, cloud_image_with, program, root};

use super::terraform::tofu;

/// What the example's `install.sh` takes from Debian, and `pkill`.
const NODE_PACKAGES: [&str; 5] = [
    "containerd",
    "containernetworking-plugins",
    "curl",
    "iptables",
    "procps",
];
/// The functions of `scenario.sh`, in order.
const STEPS: [&str; 8] = [
    "start_control_plane",
    "create_nodes",
    "install_chart",
    "use_volumes_and_load_balancer",
    "delete_workloads",
    "run_csi_sanity",
    "simulate_nodes",
    "check_manifests",
];

fn go(words: &str) -> Cmd {
    tofu::go(words).dir(&root().join("kubernetes"))
}

/// Builds the Go tests that need a cluster, or returns `None` if they must be skipped. Needs the host's network.
pub(super) fn build_live_tests(directory: &Path) -> Result<Option<PathBuf>> {
    if !tofu::has_go() {
        return Ok(None);
    }
    let program = directory.join("live.test");
    let build = go("test -buildvcs=false -vet=off -c -o").arg(&program);
    build.arg("./internal/live").ok()?;
    Ok(Some(program))
}

/// Runs them with volumes of this class, on a platform of two nodes.
pub(super) fn run_live_tests(program: &Path, platform: &Platform, class: &str) -> Result<()> {
    platform
        .hearth("network ip-pool create public --range 192.0.2.100-192.0.2.110 --all-projects --default")
        .ok()?;
    platform.hearth("node label node01 zone=a").ok()?;
    platform.hearth("node label node02 zone=b").ok()?;

    let permissions = fs::read_to_string(root().join("kubernetes/example/permissions.txt"))?;
    platform
        .hearth(&format!("iam role create controllers {permissions}"))
        .ok()?;
    platform.hearth("project create other").ok()?;
    let create_key = |project: &str| {
        let account = format!("service-account/{project}/controllers");
        for command in [
            format!("--project {project} iam service-account create controllers"),
            format!("iam binding create {account} controllers --on project/{project}"),
        ] {
            platform.hearth(&command).ok()?;
        }
        platform.create_key(&format!("iam api-key create controllers --for {account}"))
    };
    let output = Cmd::new(program)
        .arg("-test.v")
        .env("HEARTH_URL", "https://127.0.0.1:8440")
        .env("HEARTH_CA_FILE", platform.data().join("pki/ca.crt"))
        .env("HEARTH_API_KEY", create_key("default")?)
        .env("OTHER_PROJECT_KEY", create_key("other")?)
        .env("ADMIN_KEY", platform.create_key("iam api-key create admin")?)
        .env("VOLUME_CLASS", class)
        .timeout_s(600)
        .ok()?;
    output.expect_text(&["--- PASS"]).map(drop)
}

#[test]
fn the_controllers_survive_crashes_and_wrong_credentials() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let Some(live_tests) = build_live_tests(scratch.path())? else {
        return Ok(());
    };
    go("test -buildvcs=false -vet=off -count=1 ./internal/cloud ./internal/disk").ok()?;
    Platform::light_scenario(&[], |platform| {
        platform.up("--nodes 2 --no-first-vm")?;
        run_live_tests(&live_tests, platform, "local")
    })
}

#[test]
fn kubernetes_runs_pods_with_volumes_and_load_balancers() -> Result<()> {
    if test_env::requires_full("a real Kubernetes") {
        return Ok(());
    }
    if Cmd::new("kube-apiserver").arg("--version").run().is_err() {
        test_env::skip("`kube-apiserver` is not installed");
        return Ok(());
    }
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    let node_image = cloud_image_with("trixie", &NODE_PACKAGES)?;
    let downloads = tempfile::tempdir()?;
    build_images(downloads.path())?;

    Lan::scenario("", |lan| {
        // Stopped VMs keep their vCPUs, and the simulated nodes are a hundred of them.
        lan.control
            .hearth_ok("node config set plasmavmc.vcpu_percent 10000 --restart")?;
        let key = lan.json("iam api-key create scenario")?;
        for step in STEPS {
            println!("{step}");
            let output = Cmd::new(root().join("tests/functional/kubernetes/scenario.sh"))
                .arg(step)
                .dir(lan.machines.path())
                .env("HOME", lan.machines.path())
                .env("HEARTH", program("hearth")?)
                .env("HEARTH_URL", format!("https://{}:8440", lan.control.address))
                .env("HEARTH_CA_FILE", lan.control.data().join("pki/ca.crt"))
                .env("HEARTH_API_KEY", key["secret"].as_str().context("no secret")?)
                .env("NODE_IMAGE", &node_image)
                .env("DOWNLOADS", downloads.path())
                .env("PROVIDER_MIRROR", &mirror)
                .timeout_s(3600)
                .ok()?;
            print!("{}", output.stdout);
        }
        Ok(())
    })
}

/// Builds Hearth's images as a release does, and those that a cluster would pull from registries.
fn build_images(directory: &Path) -> Result<()> {
    let script = |path: &str| {
        Cmd::new(root().join(path))
            .env("SOURCE_DATE_EPOCH", "0")
            .timeout_s(3600)
    };
    let release = script("packaging/release/kubernetes.sh").words("0.0.0-dev 1");
    release.arg(directory).arg("/dev/null").ok()?;
    script("tests/compat/kubernetes/build.sh")
        .arg(directory)
        .ok()
        .map(drop)
}
