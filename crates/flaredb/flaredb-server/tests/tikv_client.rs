//! Runs the integration tests of TiKV's unmodified Rust client (crate `tikv-client` 0.4.0) against three
//! stores.
//!
//! The crate pins 240 packages, so it is built only in `./test --full`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::common::{Cluster, Options};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upstream_integration_tests_pass() {
    if test_env::requires_full("the tikv-client crate's own test suite") {
        return;
    }
    let program = build();

    // Run all tests but two with ten keys per region, as in the TiKV configuration of the client's own tests.
    let region_max_keys = 10;
    let split_first = true;
    let expected_passes = 25;
    let filter_args = ["--skip", LARGE_BATCH_TEST, "--skip", REVERSE_SCAN_TEST];
    run_tests(
        &program,
        region_max_keys,
        split_first,
        &filter_args,
        expected_passes,
    )
    .await;

    // Those two tests need larger regions.
    for test in [LARGE_BATCH_TEST, REVERSE_SCAN_TEST] {
        let region_max_keys = 10_000;
        let split_first = false;
        let expected_passes = 1;
        run_tests(&program, region_max_keys, split_first, &[test], expected_passes).await;
    }
}

/// This test writes 100 000 keys, so it needs larger regions to get about twenty of them instead of
/// thousands.
const LARGE_BATCH_TEST: &str = "raw_large_batch_put";
/// This test's keys must stay in one region, because the client visits regions in ascending order even in a
/// reverse raw scan.
const REVERSE_SCAN_TEST: &str = "raw_write_million";

/// Runs the selected upstream tests on a new cluster. With `split_first`, they create 40 regions before they
/// start.
async fn run_tests(
    program: &Path,
    region_max_keys: u64,
    split_first: bool,
    filter_args: &[&str],
    expected_passes: usize,
) {
    let mut cluster = Cluster::start(&Options {
        region_max_keys,
        ..Options::default()
    });
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let mut command = Command::new(program);
    command.args(filter_args).arg("--test-threads=1");
    command.env("PD_ADDRS", &cluster.pd_address);
    if split_first {
        command.env("MULTI_REGION", "1");
    }
    let output = command.stderr(Stdio::inherit()).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    println!("{report}");
    cluster.assert_alive();
    assert!(output.status.success(), "{}", output.status);
    assert!(report.contains(&format!("test result: ok. {expected_passes} passed;")));
}

fn cargo() -> Command {
    Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

fn run_checked(command: &mut Command) -> String {
    let out = command.output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// Builds the upstream test binary from the registry's package, with two changes: its toolchain file is
/// removed, and its manifest gets an empty `[workspace]` so that it builds outside this workspace.
fn build() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    let current_exe = std::env::current_exe().unwrap();
    // This test runs from `TARGET/PROFILE/deps/`.
    let target = current_exe.ancestors().nth(3).unwrap().join("compat/tikv-client");
    let source = target.join("source");

    // Let cargo download the package, and copy it from there.
    let manifest = root.join("tests/compat/tikv-client/Cargo.toml");
    let metadata = run_checked(
        cargo()
            .args(["metadata", "--locked", "--format-version=1", "--manifest-path"])
            .arg(manifest),
    );
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let package = packages.iter().find(|p| p["name"] == "tikv-client").unwrap();
    let package_dir = Path::new(package["manifest_path"].as_str().unwrap())
        .parent()
        .unwrap()
        .to_owned();
    if !source.join("Cargo.toml").exists() {
        std::fs::create_dir_all(&target).unwrap();
        run_checked(Command::new("cp").arg("-r").arg(&package_dir).arg(&source));
        std::fs::remove_file(source.join("rust-toolchain.toml")).unwrap();
        let manifest = std::fs::read_to_string(source.join("Cargo.toml")).unwrap();
        std::fs::write(source.join("Cargo.toml"), format!("{manifest}\n[workspace]\n")).unwrap();
    }

    // Use Debian's OpenSSL if libssl-dev is installed, instead of building it from source.
    let has_system_openssl = Path::new("/usr/include/openssl/ssl.h").exists();
    let build_messages = run_checked(
        cargo()
            .args([
                "test",
                "--no-run",
                "--message-format=json",
                "--features",
                "integration-tests",
            ])
            .args(["--test", "integration_tests"])
            .current_dir(&source)
            .env("CARGO_TARGET_DIR", target.join("target"))
            .env("CARGO_PROFILE_DEV_DEBUG", "0")
            .env("CARGO_PROFILE_TEST_DEBUG", "0")
            .env("OPENSSL_NO_VENDOR", if has_system_openssl { "1" } else { "0" }),
    );

    // Find the test binary in cargo's JSON messages.
    let mut programs = build_messages.lines().filter_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        if message["target"]["name"] != "integration_tests" {
            return None;
        }
        message["executable"].as_str().map(PathBuf::from)
    });
    programs.next_back().unwrap()
}
