//! Runs unmodified etcd clients against a three-member cluster: Debian's `etcdctl` and the Rust crate
//! `etcd-client`.
//!
//! Covers: chainfire-server, chainfire-member, chainfire-core

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::store::{self, MEMBERS, etcdctl};
use hearth_tests::{Cmd, Platform, root, wait};
use serde_json::Value;

#[test]
fn etcdctl_and_etcd_client_work_unchanged() -> Result<()> {
    // Build the client before entering the sandbox, because cargo may need the network. The build takes
    // minutes, so only `--full` does it.
    let client = if test_env::is_full() {
        build_rust_client()?
    } else {
        None
    };
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--only store --nodes 3")?;
        check_put_get_delete()?;
        check_transaction()?;
        check_watch()?;
        check_leases()?;
        check_members()?;
        check_reserved_prefixes_are_refused()?;
        if let Some(client) = &client {
            let output = Cmd::new(client).arg(MEMBERS.join(",")).timeout_s(90).ok()?;
            // The client prints one line for each of its 13 checks that has passed.
            ensure!(output.stdout.lines().count() == 13, "{output}");
        }
        platform.wait_until_healthy(30)
    })
}

fn check_put_get_delete() -> Result<()> {
    etcdctl().words("put /tour/a one").ok()?.expect_text(&["OK"])?;
    let revision = revision_of("/tour/a")?;
    etcdctl().words("put /tour/a two").ok()?;
    etcdctl().words("put /tour/b three").ok()?;
    let output = etcdctl().words("get --prefix /tour/").ok()?;
    ensure!(output.stdout == "/tour/a\ntwo\n/tour/b\nthree\n", "{output}");

    let old = etcdctl()
        .words(&format!("get /tour/a --rev={revision} --print-value-only"))
        .ok()?;
    ensure!(old.stdout.trim() == "one", "{old}");
    for member in MEMBERS {
        let output = store::etcdctl_for(&[member])
            .words("get /tour/b --print-value-only")
            .ok()?;
        ensure!(output.stdout.trim() == "three", "{output}");
    }

    let limited = etcdctl()
        .words("get --prefix /tour/ --limit=1 --keys-only")
        .ok()?;
    ensure!(limited.stdout.trim() == "/tour/a", "{limited}");

    let deleted = etcdctl().words("del --prefix /tour/").ok()?;
    ensure!(deleted.stdout.trim() == "2", "{deleted}");
    ensure!(store::keys("/tour/")?.is_empty());
    etcdctl()
        .words("get /tour/a --rev=999999999")
        .expect_failure()?
        .expect_text(&["etcdserver: mvcc: required revision is a future revision"])?;
    Ok(())
}

fn revision_of(key: &str) -> Result<i64> {
    let output = etcdctl().words("get -w json").arg(key).ok()?.json()?;
    output["kvs"][0]["mod_revision"]
        .as_i64()
        .context("no mod_revision")
}

fn check_transaction() -> Result<()> {
    etcdctl().words("put /tour/t old").ok()?;
    // Empty lines separate the condition, the operations on success and those on failure.
    let guarded = "value(\"/tour/t\") = \"old\"\n\nput /tour/t new\nget /tour/t\n\nget /tour/none\n\n";
    let first = etcdctl().words("txn").stdin(guarded).ok()?;
    ensure!(first.stdout.contains("SUCCESS"), "{first}");
    ensure!(first.stdout.contains("/tour/t\nnew"), "{first}");
    let second = etcdctl().words("txn").stdin(guarded).ok()?;
    ensure!(second.stdout.contains("FAILURE"), "{second}");
    etcdctl().words("del /tour/t").ok().map(drop)
}

fn check_watch() -> Result<()> {
    etcdctl().words("put /tour/w 1").ok()?;
    let start_revision = revision_of("/tour/w")?;
    let mut watch =
        BackgroundProcess::start(etcdctl().words(&format!("watch --prefix --rev={start_revision} /tour/w")))?;
    // The watch must report the one change from before it started and these two later ones.
    etcdctl().words("put /tour/w 2").ok()?;
    etcdctl().words("del /tour/w").ok()?;
    let lines = watch.lines(8)?;
    ensure!(
        lines == ["PUT", "/tour/w", "1", "PUT", "/tour/w", "2", "DELETE", "/tour/w"],
        "{lines:?}"
    );
    Ok(())
}

fn check_leases() -> Result<()> {
    let id = grant_lease(60)?;
    etcdctl().words(&format!("put /tour/l x --lease={id}")).ok()?;
    let keep_alive = etcdctl().words(&format!("lease keep-alive --once {id}")).ok()?;
    keep_alive.expect_text(&["keepalived with TTL(60)"])?;
    etcdctl()
        .words(&format!("lease timetolive --keys {id}"))
        .ok()?
        .expect_text(&["/tour/l", "granted with TTL(60s)"])?;
    etcdctl()
        .words(&format!("lease revoke {id}"))
        .ok()?
        .expect_text(&["revoked"])?;
    ensure!(store::keys("/tour/l")?.is_empty(), "a revoked lease left its key");

    let short = grant_lease(2)?;
    etcdctl().words(&format!("put /tour/l y --lease={short}")).ok()?;
    wait::until_ok("the key of an expired lease is deleted", 15, || {
        ensure!(store::keys("/tour/l")?.is_empty(), "the key is still there");
        Ok(())
    })
}

/// Returns the id of a new lease. `etcdctl` prints `lease ID granted with TTL(...)`.
fn grant_lease(seconds: u32) -> Result<String> {
    let output = etcdctl().words(&format!("lease grant {seconds}")).ok()?;
    let id = output.stdout.split_whitespace().nth(1);
    Ok(id.with_context(|| format!("no lease id: {output}"))?.to_owned())
}

fn check_members() -> Result<()> {
    let list = etcdctl().words("member list -w json").ok()?.json()?;
    let members = list["members"].as_array().context("no members")?;
    ensure!(members.len() == 3, "{list}");
    let status = etcdctl().words("endpoint status -w json").ok()?.json()?;
    let endpoints = status.as_array().context("no status")?;
    ensure!(endpoints.len() == 3, "{status}");
    let field = |endpoint: &Value, name: &str| endpoint["Status"][name].as_u64();
    let leader = field(&endpoints[0], "leader").context("no leader")?;
    for endpoint in endpoints {
        ensure!(field(endpoint, "leader") == Some(leader), "two leaders: {status}");
        let version = endpoint["Status"]["version"].as_str().unwrap_or_default();
        ensure!(version.starts_with("3."), "{status}");
    }
    etcdctl().words("endpoint health").ok().map(drop)
}

/// An unauthenticated plaintext client on loopback may read everything, but may not write keys that a service
/// owns.
fn check_reserved_prefixes_are_refused() -> Result<()> {
    for key in [
        "/plasmavmc/v1/x",
        "/aegis/v1/x",
        "/flashdns/v1/x",
        "/flaredb/v1/x",
    ] {
        let refused = etcdctl().words("put").arg(key).arg("x").expect_failure()?;
        refused.expect_text(&["permission denied"])?;
    }
    Ok(())
}

/// Builds `tests/compat/etcd-client` and returns the program's path, or `None` if protoc is missing. It is a
/// separate workspace, because that crate needs protoc.
fn build_rust_client() -> Result<Option<std::path::PathBuf>> {
    let has_protoc = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join("protoc").is_file()));
    let has_includes = Path::new("/usr/include/google/protobuf/empty.proto").is_file();
    if !(has_protoc && has_includes) {
        // The rest runs, but the test as a whole then counts as skipped.
        println!(
            "SKIPPED: the etcd-client crate needs protoc (apt-get install protobuf-compiler libprotobuf-dev)"
        );
        return Ok(None);
    }
    // The test binary is `target/PROFILE/deps/NAME`.
    let test_binary = std::env::current_exe()?;
    let target = test_binary
        .ancestors()
        .nth(3)
        .context("no target directory")?
        .join("compat");
    Cmd::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .words("build --locked --quiet --manifest-path")
        .arg(root().join("tests/compat/etcd-client/Cargo.toml"))
        .env("CARGO_TARGET_DIR", &target)
        .timeout_s(420)
        .ok()?;
    Ok(Some(target.join("debug/etcd-client-tour")))
}

/// A background process whose output is read line by line. It is killed on drop.
struct BackgroundProcess {
    child: Child,
    lines: std::sync::mpsc::Receiver<String>,
}

impl BackgroundProcess {
    fn start(command: Cmd) -> Result<BackgroundProcess> {
        let mut child = command.into_command().stdout(Stdio::piped()).spawn()?;
        let stdout = BufReader::new(child.stdout.take().context("no output")?);
        let (sender, lines) = std::sync::mpsc::sync_channel(64);
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(BackgroundProcess { child, lines })
    }

    fn lines(&mut self, count: usize) -> Result<Vec<String>> {
        let mut received = vec![];
        while received.len() < count {
            let line = self.lines.recv_timeout(Duration::from_secs(10));
            received.push(line.with_context(|| format!("received only {received:?}"))?);
        }
        Ok(received)
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
