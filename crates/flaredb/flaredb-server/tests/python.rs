//! Runs the unmodified PyPI package `tikv-client` 0.0.4, which uses API V1, with raw keys and transactions.
//! Skipped on Python newer than 3.11, for which the package has no wheel.

use std::path::Path;
use std::process::Command;

use crate::common::{Cluster, Options};

/// Number of steps that `tour.py` reports.
const STEPS: usize = 7;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_client_runs_raw_and_transactional_operations() {
    let packages = tempfile::tempdir().unwrap();
    let pip = Command::new("timeout")
        .args([
            "300",
            "python3",
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--only-binary=:all:",
        ])
        .args(["--disable-pip-version-check", "tikv-client==0.0.4", "--target"])
        .arg(packages.path())
        .output()
        .unwrap();
    if !pip.status.success() {
        let errors = String::from_utf8_lossy(&pip.stderr);

        // Skip the test only if Python is too new for the package. Check the system Python, so that another
        // Python on PATH cannot cause a skip. The command exits with 0 on Python 3.12 or newer.
        let newer_than_3_11_check = Command::new("/usr/bin/python3")
            .args(["-c", "import sys; sys.exit(sys.version_info < (3, 12))"])
            .status();
        assert!(
            newer_than_3_11_check.unwrap().success() && errors.contains("No matching distribution"),
            "{errors}"
        );
        test_env::unsupported(
            "PyPI's tikv-client has no wheel for the Python of a system newer than Debian 12",
        );
        return;
    }

    let mut cluster = Cluster::start(&Options::one_store());
    let raw = cluster.raw("tenant/a", "DEFAULT").await;

    // The script's scans must not see a key that a V2 client has written and deleted.
    raw.put(b"k0", b"of version 2", 0).await.unwrap();
    raw.delete(b"k0").await.unwrap();

    // Run the script, which prints one `ok` line for each step.
    let tour = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/compat/tikv-client-py/tour.py");
    let out = Command::new("timeout")
        .args(["120", "python3"])
        .arg(tour)
        .args([&cluster.v1_raw_address, &cluster.v1_txn_address])
        .env("PYTHONPATH", packages.path())
        .output()
        .unwrap();
    let stdout_text = String::from_utf8_lossy(&out.stdout);
    let errors = String::from_utf8_lossy(&out.stderr);
    cluster.assert_alive();
    assert!(out.status.success(), "{}: {stdout_text}{errors}", out.status);
    assert_eq!(
        stdout_text.lines().filter(|line| line.starts_with("ok ")).count(),
        STEPS,
        "{stdout_text}"
    );

    // The script leaves the key `k6` behind. V2 clients see it in the keyspace DEFAULT.
    assert_eq!(raw.get(b"k6").await.unwrap().as_deref(), Some(&b"v6"[..]));
}
