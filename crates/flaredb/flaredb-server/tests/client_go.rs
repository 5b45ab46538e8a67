//! TiKV's client-go, unmodified: one long-lived client works again after the stores and the placement driver were restarted.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::common::{Cluster, Options, until};

/// The program in tests/compat/client-go.
struct GoClient {
    child: Child,
    replies: BufReader<ChildStdout>,
    log: PathBuf,
    writes: usize,
}

impl GoClient {
    fn start(program: &Path, cluster: &Cluster, identity: Option<&str>) -> GoClient {
        let mut command = Command::new(program);
        command.args(["-pd", &cluster.pd_address]);
        if let Some(files) = identity.map(|identity| cluster.files(identity)) {
            command
                .arg("-ca")
                .arg(files.ca)
                .arg("-cert")
                .arg(files.cert)
                .arg("-key")
                .arg(files.key);
        }
        let log = cluster
            .folder
            .path()
            .join(identity.map_or("go-plain.log", |_| "go-tls.log"));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log).unwrap());
        let mut child = command.spawn().unwrap();
        let replies = BufReader::new(child.stdout.take().unwrap());
        GoClient {
            child,
            replies,
            log,
            writes: 0,
        }
    }

    /// Whether a new key could be written and read back, both raw and in a transaction.
    fn write(&mut self) -> bool {
        self.writes += 1;
        let key = format!("{}-{}", self.child.id(), self.writes);
        let mut reply = String::new();
        if writeln!(self.child.stdin.as_mut().unwrap(), "{key}").is_ok() {
            self.replies.read_line(&mut reply).unwrap();
        }
        assert!(
            !reply.is_empty(),
            "the client ended: {}",
            std::fs::read_to_string(&self.log).unwrap()
        );
        print!("{reply}");
        reply == format!("ok {key}\n")
    }
}

impl Drop for GoClient {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Vets and builds the program.
fn build() -> Option<PathBuf> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/compat/client-go");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("client-go");
    let go = |args: &[&str]| {
        Command::new("nice")
            .arg("go")
            .args(args)
            .current_dir(&source)
            .output()
            .unwrap()
    };
    let listed = go(&["list", "-deps", "."]);
    if !listed.status.success() {
        let errors = String::from_utf8_lossy(&listed.stderr);
        let why = errors.lines().last().unwrap_or_default();
        test_env::skip(format_args!(
            "client-go needs Go 1.25 and its module proxy ({why})"
        ));
        return None;
    }
    for args in [
        &["vet", "."][..],
        &["build", "-o", program.to_str().unwrap(), "."],
    ] {
        let output = go(args);
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Some(program)
}

async fn all_write(clients: &mut [GoClient], when: &str) {
    for client in clients {
        until(&format!("client-go writes {when}"), async || client.write()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_outlives_restarts() {
    if test_env::requires_full("client-go") {
        return;
    }
    let Some(program) = build() else { return };
    let mut cluster = Cluster::start(&Options::default());
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let mut clients = [None, Some("tenant/a")].map(|identity| GoClient::start(&program, &cluster, identity));
    all_write(&mut clients, "at first").await;

    cluster.stores[0].kill();
    all_write(&mut clients, "while a store is down").await;
    cluster.stores[0].start();

    // With all stores down, the clients are sure to give up on the leader's store, whichever it is.
    cluster.stores.iter_mut().for_each(|store| store.kill());
    assert!(clients.iter_mut().all(|client| !client.write()));
    cluster.stores.iter_mut().for_each(|store| store.start());
    all_write(&mut clients, "after the stores' restart").await;

    cluster.pd.stop().await;
    assert!(clients.iter_mut().all(|client| !client.write()));
    cluster.pd.start();
    all_write(&mut clients, "after the placement driver's restart").await;
    cluster.assert_alive();
}
