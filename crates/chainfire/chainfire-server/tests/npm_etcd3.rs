//! Runs the unmodified npm package `etcd3` against three members, with TLS and authentication enabled. If
//! node or npm is missing, or the package cannot be fetched, the test prints a message and is skipped.

use std::{
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use test_env::wait;

use crate::common::Cluster;

/// The test script and its npm manifests.
const FILES: [&str; 3] = ["package.json", "package-lock.json", "tour.js"];

/// Number of steps in `tour.js`. Each prints one `ok` line.
const STEPS: usize = 10;

const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

const TOUR_TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread")]
async fn etcd3_api_tour_passes() {
    let dir = tempfile::tempdir().unwrap();
    if let Err(reason) = install(dir.path()) {
        println!("SKIPPED: {reason}");
        return;
    }
    let cluster = Cluster::start_with(3, "bcrypt_cost = 4").await;
    let files = cluster.issue_certificate("tour");
    let hosts: Vec<String> = cluster
        .endpoints()
        .iter()
        .map(|endpoint| format!("https://{endpoint}"))
        .collect();
    let mut tour = Command::new("node");
    tour.current_dir(dir.path())
        .arg("tour.js")
        .arg(hosts.join(","))
        .args([&files.ca, &files.cert, &files.key]);
    let out = run_with_timeout(tour, dir.path(), TOUR_TIMEOUT).unwrap();
    let (stdout, stderr) = stdout_and_stderr(&out);
    assert!(out.status.success(), "{stdout}{stderr}\n{}", cluster.logs());
    assert_eq!(
        stdout.lines().filter(|line| line.starts_with("ok ")).count(),
        STEPS,
        "{stdout}{stderr}"
    );
}

/// Installs the package and its dependencies at the versions in the lock file, without running their install
/// scripts.
fn install(dir: &Path) -> Result<(), String> {
    for program in ["node", "npm"] {
        let version_output = Command::new(program).arg("--version").output();
        if !version_output.is_ok_and(|out| out.status.success()) {
            return Err(format!("{program} is not installed"));
        }
    }
    let source = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/compat/etcd3");
    for file in FILES {
        std::fs::copy(source.join(file), dir.join(file)).unwrap();
    }
    let mut npm = Command::new("npm");
    npm.current_dir(dir)
        .args(["ci", "--no-audit", "--no-fund", "--ignore-scripts"])
        .args(["--prefer-offline", "--fetch-retries=1", "--fetch-timeout=20000"]);
    let out = run_with_timeout(npm, dir, INSTALL_TIMEOUT)?;
    if out.status.success() {
        return Ok(());
    }
    let (_, stderr) = stdout_and_stderr(&out);
    // An inconsistent lock file is a bug in this project and fails the test. A failed download only skips it.
    let code = stderr.lines().find(|line| line.contains("code E")).unwrap_or("");
    assert!(
        !code.contains("EUSAGE") && !code.contains("EINTEGRITY"),
        "{stderr}"
    );
    Err(format!(
        "npm cannot install the package etcd3 here ({})",
        code.trim()
    ))
}

/// Runs a command to completion, or kills it after `limit`. Output goes to files, so that a full pipe cannot
/// block the command.
fn run_with_timeout(mut command: Command, dir: &Path, limit: Duration) -> Result<Output, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let stdout_file = dir.join("stdout");
    let stderr_file = dir.join("errors");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(std::fs::File::create(&stdout_file).unwrap())
        .stderr(std::fs::File::create(&stderr_file).unwrap())
        .spawn()
        .map_err(|error| format!("{name}: {error}"))?;
    let Ok(status) = wait::try_until(&name, limit, || child.try_wait().unwrap()) else {
        let _ = child.kill();
        let _ = child.wait();
        let output = std::fs::read_to_string(&stdout_file).unwrap();
        return Err(format!(
            "{name} did not finish within {limit:?}; output: {output}"
        ));
    };
    Ok(Output {
        status,
        stdout: std::fs::read(&stdout_file).unwrap(),
        stderr: std::fs::read(&stderr_file).unwrap(),
    })
}

fn stdout_and_stderr(out: &Output) -> (String, String) {
    (
        String::from_utf8_lossy(&out.stdout).into_owned(),
        String::from_utf8_lossy(&out.stderr).into_owned(),
    )
}
