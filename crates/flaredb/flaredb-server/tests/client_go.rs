//! Compatibility tests with an old and a current release of TiKV's unmodified client-go. Long-lived clients
//! of both API versions use random binary keys during splits, store crashes and restarts of the placement
//! driver.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::common::{Cluster, Options, until};
use crate::databases::{client_identity_of, create, create_request};

/// A running instance of the Go program in `tests/compat/client-go`. It reads the name of a step from
/// each line of its input, and prints `ok STEP` when that step has passed. The program keeps a model of its
/// data, against which the step `verify` compares the database.
struct GoClient {
    child: Child,
    replies: BufReader<ChildStdout>,
    log: PathBuf,
}

impl GoClient {
    /// Starts `program` with a certificate for `identity`, or without TLS if that is `None`.
    fn start(
        name: &str,
        program: &Path,
        cluster: &Cluster,
        identity: Option<&str>,
        args: &[&str],
    ) -> GoClient {
        let mut command = Command::new(program);
        if let Some(files) = identity.map(|identity| cluster.tls_files(identity)) {
            for (flag, path) in [("-ca", files.ca), ("-cert", files.cert), ("-key", files.key)] {
                command.arg(flag).arg(path);
            }
        }
        let log = cluster.dir.path().join(format!("{name}.log"));
        command
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log).unwrap());
        let mut child = command.spawn().unwrap();
        let replies = BufReader::new(child.stdout.take().unwrap());
        GoClient { child, replies, log }
    }

    fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }
}

impl Drop for GoClient {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Builds the Go program; `flags` select one of its two module files. Returns `None` to skip the test if Go
/// or the modules are unavailable.
fn build(name: &str, flags: &[&str]) -> Option<PathBuf> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/compat/client-go");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    // Runs a Go command, and returns its error output if it fails.
    let run_go = |verb: &[&str]| {
        let mut command = Command::new("nice");
        command
            .arg("go")
            .args(verb)
            .args(flags)
            .arg(".")
            .current_dir(&source);
        let output = command.output().unwrap();
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    };
    // Listing the dependencies downloads the modules, and so shows whether they are available.
    if let Err(errors) = run_go(&["list", "-deps"]) {
        let reason = errors.lines().last().unwrap_or_default();
        test_env::skip(format_args!(
            "client-go needs Go 1.25 and its module proxy ({reason})"
        ));
        return None;
    }
    assert_eq!(run_go(&["build", "-o", program.to_str().unwrap()]), Ok(()));
    Some(program)
}

fn pd_http_get(address: &str, path: &str) -> String {
    let url = format!("http://{address}/pd/api/v1/{path}");
    let output = Command::new("curl")
        .args(["-sL", "--noproxy", "*", &url])
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

fn begin_step(clients: &mut [GoClient], step: &str) {
    for client in clients {
        // If the client has exited, `finish_step` reports the reason.
        let _ = writeln!(client.child.stdin.as_mut().unwrap(), "{step}");
    }
}

fn finish_step(clients: &mut [GoClient], step: &str) {
    for client in clients {
        let mut reply = String::new();
        client.replies.read_line(&mut reply).unwrap();
        assert!(
            reply == format!("ok {step}\n"),
            "{}: {reply}{}",
            client.log.display(),
            client.log_tail()
        );
    }
    println!("ok {step}");
}

fn run_step(clients: &mut [GoClient], step: &str) {
    begin_step(clients, step);
    finish_step(clients, step);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_outlives_splits_kills_and_restarts() {
    if test_env::requires_full("client-go") {
        return;
    }
    let Some(current) = build("client-go", &[]) else {
        return;
    };
    let Some(old) = build("client-go-old", &["-modfile=old.mod", "-tags=old"]) else {
        return;
    };
    let mut cluster = Cluster::start(&Options {
        region_max_keys: 200,
        ..Options::default()
    });
    // Wait until the database is up.
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let pd = cluster.pd();

    // Start a client for each release and API version, each in its own keyspace.
    let unlimited = 0;
    let databases = ["current-v1", "current-v2", "old-v1"]
        .map(|name| create(&pd, create_request(name, unlimited, unlimited)));
    let identities: Vec<String> = futures::future::join_all(databases)
        .await
        .iter()
        .map(client_identity_of)
        .collect();
    // V1 clients have one port of the placement driver for each key mode. V2 clients use its main port.
    let v2_address = cluster.pd_address.as_str();
    let v1_args = ["-raw", &cluster.v1_raw_address, "-txn", &cluster.v1_txn_address];
    let v2_args = ["-raw", v2_address, "-txn", v2_address, "-keyspace", "current-v2"];
    let clients = &mut [
        GoClient::start("current-v1", &current, &cluster, Some(&identities[0]), &v1_args),
        GoClient::start("current-v2", &current, &cluster, Some(&identities[1]), &v2_args),
        GoClient::start("old-v1", &old, &cluster, Some(&identities[2]), &v1_args),
        // With API V2, the old release supports only raw keys in the keyspace DEFAULT.
        GoClient::start(
            "old-v2",
            &old,
            &cluster,
            None,
            &["-raw", v2_address, "-keyspace", "DEFAULT"],
        ),
    ];

    // `limits` sends an oversized value, `locks` provokes a deadlock, and `juicefs` makes JuiceFS's calls.
    for step in ["write", "split", "write", "verify", "limits", "locks", "juicefs"] {
        run_step(clients, step);
    }

    check_clients_survive_crashes(&mut cluster, clients);

    // The first placement driver restarts as a follower, and must redirect each client to the matching port
    // of the leader.
    let (_second, second_address) = cluster.second_pd();
    restart_first_pd_as_follower(&mut cluster, &second_address).await;
    for step in ["write", "verify", "gc", "verify"] {
        run_step(clients, step);
    }

    // The clients have worked across several regions, because every database was split.
    let databases = pd.databases().await.unwrap();
    assert!(
        databases.iter().all(|database| database.regions >= 8),
        "{databases:?}"
    );
    cluster.assert_alive();
}

/// The clients keep their data and reconnect after any of the servers has crashed.
fn check_clients_survive_crashes(cluster: &mut Cluster, clients: &mut [GoClient]) {
    // Kill each store in turn while the clients write.
    for index in 0..cluster.stores.len() {
        begin_step(clients, "write");
        cluster.stores[index].kill();
        finish_step(clients, "write");
        cluster.stores[index].start();
    }
    run_step(clients, "verify");

    // Stop all stores, so that every client marks its leader's store as down. The step `fail` passes if the
    // client's requests fail. Afterwards the clients must notice that the stores are back.
    cluster.stores.iter_mut().for_each(|store| store.kill());
    run_step(clients, "fail");
    cluster.stores.iter_mut().for_each(|store| store.start());
    run_step(clients, "write");

    // Restart the placement driver while the clients write.
    begin_step(clients, "write");
    cluster.pd.kill();
    cluster.pd.start();
    finish_step(clients, "write");
    run_step(clients, "verify");
}

/// Restarts the first placement driver after the second, `pd-2`, has taken over as the leader.
async fn restart_first_pd_as_follower(cluster: &mut Cluster, second_address: &str) {
    until("both placement drivers are members", async || {
        pd_http_get(&cluster.v1_txn_address, "members").contains(second_address)
    })
    .await;
    cluster.pd.kill();
    until("the second placement driver is the leader", async || {
        pd_http_get(second_address, "leader").contains("pd-2")
    })
    .await;
    cluster.pd.start();
    until("the first placement driver redirects", async || {
        // A list of stores, which has this field, means that the request has reached the leader.
        pd_http_get(&cluster.v1_txn_address, "stores").contains("state_name")
    })
    .await;
}
