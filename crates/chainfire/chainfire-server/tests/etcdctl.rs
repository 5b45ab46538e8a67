//! Runs Debian's unmodified etcdctl against three members, both in plain text and with TLS and
//! authentication. If etcdctl is not installed, the tests print a message and are skipped.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Command, Output, Stdio},
};

use test_env::wait;

use crate::common;
use crate::common::Cluster;

struct Etcdctl<'a> {
    cluster: &'a Cluster,
    endpoints: Vec<String>,
    /// Command-line flags for TLS and the user's credentials.
    auth_flags: Vec<String>,
}

impl<'a> Etcdctl<'a> {
    /// Connects in plain text.
    fn plain(cluster: &'a Cluster) -> Etcdctl<'a> {
        Etcdctl {
            cluster,
            endpoints: cluster.endpoints(),
            auth_flags: vec![],
        }
    }

    /// Connects over TLS, with a certificate that has only a common name.
    fn with_certificate(cluster: &'a Cluster) -> Etcdctl<'a> {
        let files = cluster.issue_certificate("tour");
        let tls = vec![
            format!("--cacert={}", files.ca.display()),
            format!("--cert={}", files.cert.display()),
            format!("--key={}", files.key.display()),
        ];
        Etcdctl {
            cluster,
            endpoints: cluster
                .endpoints()
                .iter()
                .map(|endpoint| format!("https://{endpoint}"))
                .collect(),
            auth_flags: tls,
        }
    }

    /// Authenticates as `user`, which has the form `NAME:PASSWORD`.
    fn with_user(mut self, user: &str) -> Etcdctl<'a> {
        self.auth_flags.push(format!("--user={user}"));
        self
    }

    /// Returns a copy that connects to only one member.
    fn for_member(&self, member: usize) -> Etcdctl<'a> {
        Etcdctl {
            cluster: self.cluster,
            endpoints: vec![self.endpoints[member].clone()],
            auth_flags: self.auth_flags.clone(),
        }
    }

    fn output(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn ok(&self, args: &[&str]) -> String {
        let out = self.output(args);
        let text = String::from_utf8_lossy(&out.stdout);
        let errors = String::from_utf8_lossy(&out.stderr);
        assert!(
            out.status.success(),
            "etcdctl {args:?}: {text}{errors}\n{}",
            self.cluster.logs()
        );
        text.into_owned()
    }

    /// Runs a command that must fail, and returns its standard error.
    fn fails(&self, args: &[&str]) -> String {
        let out = self.output(args);
        assert!(!out.status.success(), "etcdctl {args:?} must fail");
        String::from_utf8_lossy(&out.stderr).into_owned()
    }

    /// Runs a command with text on its standard input.
    fn ok_with_stdin(&self, args: &[&str], input: &str) -> String {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let out = child.wait_with_output().unwrap();
        assert!(out.status.success(), "etcdctl {args:?}");
        String::from_utf8_lossy(&out.stdout).into_owned()
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("etcdctl");
        command
            .env("ETCDCTL_API", "3")
            .arg(format!("--endpoints={}", self.endpoints.join(",")))
            .args(&self.auth_flags)
            .args(args);
        command
    }
}

/// Parses the first integer field called `name` in a JSON response, which etcdctl prints on one line.
fn json_integer(text: &str, name: &str) -> i64 {
    let rest = text
        .split(&format!("\"{name}\":"))
        .nth(1)
        .unwrap_or_else(|| panic!("no {name} in {text}"));
    rest.chars()
        .take_while(|c| c.is_ascii_digit() || *c == '-')
        .collect::<String>()
        .parse()
        .unwrap()
}

fn is_etcdctl_installed(cluster: &Cluster) -> bool {
    let is_present = cluster.etcdctl(&["version"]).is_some();
    if !is_present {
        println!("SKIPPED: etcdctl is not installed (apt install etcd-client)");
    }
    is_present
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_commands_work_in_plain_text() {
    let cluster = Cluster::start(3).await;
    if is_etcdctl_installed(&cluster) {
        tour(&Etcdctl::plain(&cluster)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_commands_work_with_tls_and_auth() {
    let cluster = Cluster::start_with(3, "bcrypt_cost = 4").await;
    if !is_etcdctl_installed(&cluster) {
        return;
    }
    let ctl = Etcdctl::with_certificate(&cluster);
    ctl.ok(&["user", "add", "root:r"]);
    let root = Etcdctl::with_certificate(&cluster).with_user("root:r");
    root.ok(&["auth", "enable"]);
    let denied = ctl.fails(&["put", "a", "1"]);
    assert!(denied.contains("etcdserver: permission denied"), "{denied}");
    tour(&root).await;
    // A client without a certificate gets no response.
    let cacert_flag = ctl.auth_flags[0].clone();
    let without_certificate = Etcdctl {
        auth_flags: vec![cacert_flag],
        ..Etcdctl::with_certificate(&cluster)
    };
    without_certificate.fails(&["get", "a", "--command-timeout=2s", "--dial-timeout=1s"]);
}

async fn tour(ctl: &Etcdctl<'_>) {
    keys(ctl);
    transactions(ctl);
    watches(ctl);
    leases(ctl);
    locks(ctl);
    interactive(ctl);
    continuous_keep_alive(ctl);
    elections(ctl);
    mirrors(ctl).await;
    snapshots(ctl);
    cluster_and_maintenance(ctl);
}

/// Runs etcdctl's own benchmark, which prints `FAIL` unless the cluster sustains 150 writes a second for a
/// minute.
#[tokio::test(flavor = "multi_thread")]
async fn check_perf() {
    if test_env::requires_full("`etcdctl check perf`") {
        return;
    }
    let cluster = Cluster::start(3).await;
    if !is_etcdctl_installed(&cluster) {
        return;
    }
    let ctl = Etcdctl::plain(&cluster);
    let report = ctl.ok(&["check", "perf", "--load=s"]);
    println!("{report}");
    assert!(report.contains("PASS") && !report.contains("FAIL"), "{report}");
    assert_eq!(
        ctl.ok(&["get", "/etcdctl-check-perf/", "--prefix", "--keys-only"]),
        ""
    );
}

fn keys(ctl: &Etcdctl<'_>) {
    assert_eq!(ctl.ok(&["put", "a", "1"]), "OK\n");
    assert_eq!(ctl.ok(&["put", "a", "2", "--prev-kv"]), "OK\na\n1\n");
    assert_eq!(ctl.ok(&["put", "ab", "3"]), "OK\n");
    assert_eq!(ctl.ok(&["get", "a"]), "a\n2\n");
    assert_eq!(ctl.ok(&["get", "--prefix", "a"]), "a\n2\nab\n3\n");
    assert_eq!(ctl.ok(&["get", "--prefix", "a", "--keys-only"]), "a\n\nab\n\n");
    assert_eq!(
        ctl.ok(&[
            "get",
            "--prefix",
            "a",
            "--limit=1",
            "--order=DESCEND",
            "--sort-by=KEY"
        ]),
        "ab\n3\n"
    );
    assert_eq!(ctl.ok(&["get", "", "--from-key", "--print-value-only"]), "2\n3\n");
    let json = ctl.ok(&["get", "a", "-w", "json"]);
    let revision = json_integer(&json, "mod_revision");
    assert_eq!(
        ctl.ok(&["get", "a", &format!("--rev={}", revision - 1)]),
        "a\n1\n"
    );
    assert_eq!(ctl.ok(&["get", "a", "--consistency=s"]), "a\n2\n");
    assert_eq!(ctl.ok(&["del", "ab", "--prev-kv"]), "1\nab\n3\n");
    assert_eq!(ctl.ok(&["del", "--prefix", "nothing"]), "0\n");

    invalid_requests(ctl, revision);

    oversized_value(ctl);
}

/// etcdctl prints etcd's message for each invalid request. Compacts the history just past `revision`.
fn invalid_requests(ctl: &Etcdctl<'_>, revision: i64) {
    ctl.ok(&["put", "later", "1"]);
    ctl.ok(&["compact", &format!("{}", revision + 1)]);
    assert!(
        ctl.fails(&["get", "a", "--rev=2"])
            .contains("required revision has been compacted")
    );
    assert!(
        ctl.fails(&["get", "a", "--rev=999999"])
            .contains("required revision is a future revision")
    );
    assert!(
        ctl.fails(&["put", "a", "--ignore-value", "--lease=77"])
            .contains("requested lease not found")
    );
    assert!(
        ctl.fails(&["put", "missing", "--ignore-value"])
            .contains("key not found")
    );
    assert!(
        ctl.fails(&["put", "/aegis/x", "1"])
            .contains("etcdserver: permission denied")
    );
}

/// An oversized value is passed on standard input, because it is too long for an argument.
fn oversized_value(ctl: &Etcdctl<'_>) {
    let big = ctl
        .command(&["put", "big"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut big = big.unwrap();
    big.stdin
        .take()
        .unwrap()
        .write_all(&vec![b'x'; 1_600_000])
        .unwrap();
    let stderr = big.wait_with_output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&stderr).contains("etcdserver: request is too large"));
}

fn transactions(ctl: &Etcdctl<'_>) {
    // Blank lines separate the comparisons, the success operations and the failure operations.
    let input = "value(\"a\") = \"2\"\n\nput a 3\nget a\n\nput a 9\n\n";
    assert_eq!(ctl.ok_with_stdin(&["txn"], input), "SUCCESS\n\nOK\n\na\n3\n");
    assert_eq!(
        ctl.ok_with_stdin(&["txn"], "value(\"a\") = \"2\"\n\nput a 3\n\nget a\n\n"),
        "FAILURE\n\na\n3\n"
    );
}

fn watches(ctl: &Etcdctl<'_>) {
    let start = json_integer(&ctl.ok(&["get", "a", "-w", "json"]), "revision");
    let args = [
        "watch",
        "--prefix",
        "w",
        "--prev-kv",
        &format!("--rev={}", start + 1),
    ];
    let mut child = ctl.command(&args).stdout(Stdio::piped()).spawn().unwrap();
    ctl.ok(&["put", "w1", "x"]);
    ctl.ok(&["put", "w1", "y"]);
    ctl.ok(&["put", "other", "z"]);
    ctl.ok(&["del", "w1"]);
    let lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    // Each event is its type, the previous key and value if any, then the new key and value.
    let created = ["PUT", "w1", "x"].as_slice();
    let replaced = ["PUT", "w1", "x", "w1", "y"].as_slice();
    let deleted = ["DELETE", "w1", "y", "w1"].as_slice();
    let expected = [created, replaced, deleted].concat();
    // etcdctl prints a blank line for an absent value. Only non-empty lines are compared.
    let seen: Vec<String> = lines
        .filter(|line| !line.is_empty())
        .take(expected.len())
        .collect();
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(seen, expected);

    let compacted_watch = ctl
        .command(&["watch", "w", "--rev=2"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&compacted_watch.stderr).contains("compacted"),
        "{compacted_watch:?}"
    );
}

fn leases(ctl: &Etcdctl<'_>) {
    let granted = ctl.ok(&["lease", "grant", "60"]);
    assert!(granted.ends_with("granted with TTL(60s)\n"), "{granted}");
    let id = granted.split_whitespace().nth(1).unwrap();
    assert_eq!(ctl.ok(&["put", "leased", "v", &format!("--lease={id}")]), "OK\n");
    let keep_alive_output = ctl.ok(&["lease", "keep-alive", "--once", id]);
    assert_eq!(keep_alive_output, format!("lease {id} keepalived with TTL(60)\n"));
    let ttl_output = ctl.ok(&["lease", "timetolive", id, "--keys"]);
    assert!(
        ttl_output.contains("granted with TTL(60s), remaining(")
            && ttl_output.contains("attached keys([leased])"),
        "{ttl_output}"
    );
    assert!(ctl.ok(&["lease", "list"]).contains(id));

    // Revoking the lease deletes its key.
    assert_eq!(ctl.ok(&["lease", "revoke", id]), format!("lease {id} revoked\n"));
    assert_eq!(ctl.ok(&["get", "leased"]), "");
    assert_eq!(
        ctl.ok(&["lease", "timetolive", id]),
        format!("lease {id} already expired\n")
    );
    assert!(
        ctl.fails(&["lease", "revoke", id])
            .contains("requested lease not found")
    );
    // The server responds with TTL 0 and no error. The client turns that into an error.
    assert!(
        ctl.fails(&["lease", "keep-alive", "--once", id])
            .contains("requested lease not found")
    );
}

/// `lock` is implemented in the client, so it exercises leases, transactions, sorted ranges and watches
/// together.
fn locks(ctl: &Etcdctl<'_>) {
    assert_eq!(
        ctl.ok(&["lock", "mutex", "--ttl=5", "--", "echo", "held"]),
        "held\n"
    );
    let waiters: Vec<_> = (0..5)
        .map(|n| {
            let label = n.to_string();
            ctl.command(&["lock", "mutex", "--", "echo", &label])
                .stdout(Stdio::piped())
                .spawn()
                .unwrap()
        })
        .collect();
    for (n, child) in waiters.into_iter().enumerate() {
        let out = child.wait_with_output().unwrap();
        assert_eq!(String::from_utf8_lossy(&out.stdout), format!("{n}\n"));
    }
}

/// `watch -i` and `txn -i` read their commands from standard input.
fn interactive(ctl: &Etcdctl<'_>) {
    let txn_output = ctl.ok_with_stdin(
        &["txn", "-i"],
        "mod(\"a\") > \"0\"\n\nput interactive 1\n\nget a\n\n",
    );
    assert!(txn_output.contains("SUCCESS\n\nOK\n"), "{txn_output}");
    let mut child = ctl
        .command(&["watch", "-i"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    input
        .write_all(b"watch i1\nwatch i2 --prefix\nprogress\n")
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    // The response to `progress` proves that both watchers have been created.
    assert!(lines.next().unwrap().contains("progress notify"));
    ctl.ok(&["put", "i1", "x"]);
    ctl.ok(&["put", "i22", "y"]);
    // Each watcher prints three lines for its event.
    let mut seen: Vec<String> = lines
        .filter(|line| !line.contains("progress notify"))
        .take(6)
        .collect();
    child.kill().unwrap();
    child.wait().unwrap();
    seen.sort();
    assert_eq!(seen, ["PUT", "PUT", "i1", "i22", "x", "y"]);
}

/// Without `--once`, the keep-alive renews until it is killed.
fn continuous_keep_alive(ctl: &Etcdctl<'_>) {
    let granted = ctl.ok(&["lease", "grant", "2"]);
    let id = granted.split_whitespace().nth(1).unwrap();
    let mut keep_alive = ctl
        .command(&["lease", "keep-alive", id])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let renewals: Vec<String> = BufReader::new(keep_alive.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok)
        .take(3)
        .collect();
    keep_alive.kill().unwrap();
    keep_alive.wait().unwrap();
    assert_eq!(renewals, vec![format!("lease {id} keepalived with TTL(2)"); 3]);
}

fn elections(ctl: &Etcdctl<'_>) {
    // Observes the election `post`. A leader is printed as two lines: its key and its proposal.
    let listen = |lines: usize| {
        let mut child = ctl
            .command(&["elect", "--listen", "post"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let seen: Vec<String> = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .map_while(Result::ok)
            .take(lines)
            .collect();
        child.kill().unwrap();
        child.wait().unwrap();
        seen
    };
    let candidate = |proposal: &str| {
        let mut child = ctl
            .command(&["elect", "post", proposal])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        (child, lines)
    };

    let (first, mut first_lines) = candidate("one");
    assert!(first_lines.next().unwrap().unwrap().starts_with("post/"));
    assert_eq!(first_lines.next().unwrap().unwrap(), "one");
    assert_eq!(listen(2).last().unwrap(), "one");
    let (mut second, mut second_lines) = candidate("two");
    // SIGINT makes the first candidate resign.
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(first.id().cast_signed()),
        nix::sys::signal::Signal::SIGINT,
    )
    .unwrap();
    first.wait_with_output().unwrap();
    assert!(second_lines.next().unwrap().unwrap().starts_with("post/"));
    assert_eq!(second_lines.next().unwrap().unwrap(), "two");
    second.kill().unwrap();
    second.wait().unwrap();
}

/// `make-mirror` copies the existing keys under a prefix to another cluster, and then replicates later
/// changes.
async fn mirrors(ctl: &Etcdctl<'_>) {
    let other = Cluster::start(1).await;
    let destination = Etcdctl::plain(&other);
    ctl.ok(&["put", "mirror/1", "x"]);
    let endpoint = &other.members[0].client;
    let mut mirror = ctl
        .command(&["make-mirror", "--prefix", "mirror/", endpoint])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    common::eventually("the mirror has the existing key", async || {
        destination.ok(&["get", "mirror/1", "--print-value-only"]) == "x\n"
    })
    .await;
    ctl.ok(&["put", "mirror/2", "y"]);
    ctl.ok(&["del", "mirror/1"]);
    common::eventually("the mirror has the later changes", async || {
        destination.ok(&["get", "mirror/", "--prefix"]) == "mirror/2\ny\n"
    })
    .await;
    mirror.kill().unwrap();
    mirror.wait().unwrap();
}

/// The file that `etcdctl snapshot save` writes is a complete Chainfire backup.
fn snapshots(ctl: &Etcdctl<'_>) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("snapshot");
    let revision = json_integer(&ctl.ok(&["put", "snapshot", "x", "-w", "json"]), "revision");
    let member_ctl = ctl.for_member(0);
    // This member may not have applied the put yet. A linearizable read waits until it has.
    member_ctl.ok(&["get", "snapshot"]);
    let save = ["snapshot", "save", file.to_str().unwrap()];
    assert!(member_ctl.ok(&save).contains("Snapshot saved at"));
    let info = chainfire_server::offline::check_backup(&file).unwrap();
    assert_eq!(info.member.as_str(), "m0");
    assert_eq!(info.revision, revision);
    assert_eq!(info.members.len(), 3);
}

fn cluster_and_maintenance(ctl: &Etcdctl<'_>) {
    let list = ctl.ok(&["member", "list"]);
    assert_eq!(
        list.lines().filter(|line| line.contains("started")).count(),
        3,
        "{list}"
    );
    // The columns are endpoint, id, version, size, is leader, is learner, and more.
    let is_leader = |line: &str| line.contains(", true, ");
    let status = ctl.ok(&["endpoint", "status"]);
    assert_eq!(status.lines().count(), 3, "{status}");
    assert_eq!(
        status.lines().filter(|line| is_leader(line)).count(),
        1,
        "one leader: {status}"
    );
    assert!(status.contains(", 3.6."), "{status}");
    ctl.ok(&["endpoint", "health"]);
    ctl.ok(&["endpoint", "hashkv"]);
    ctl.ok(&["alarm", "list"]);
    ctl.ok(&["defrag"]);
    let follower = status.lines().find(|line| !is_leader(line)).unwrap();
    let id = follower.split(", ").nth(1).unwrap();
    assert!(ctl.ok(&["move-leader", id]).contains("Leadership transferred"));
    members(ctl);
}

fn members(ctl: &Etcdctl<'_>) {
    let add = [
        "member",
        "add",
        "m3",
        "--peer-urls=https://127.0.0.1:9",
        "--learner",
    ];
    // Retry, because members publish their attributes only shortly after they start.
    let out = wait::until("the learner is added", std::time::Duration::from_secs(20), || {
        let out = ctl.output(&add);
        wait::require(out.status.success(), || {
            String::from_utf8_lossy(&out.stderr).into_owned()
        })
        .map(|()| out)
    });
    let added = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        added.contains("added to cluster"),
        "{added}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    let id = added.split_whitespace().nth(1).unwrap();
    // Poll, because each list comes from one member, which may not have applied the last change yet.
    // The columns are id, status, name, peer URLs, client URLs and is learner. `None` waits for the line to
    // disappear.
    let wait_for_member_line = |expected: Option<&str>| {
        wait::until(
            &format!("the member is {expected:?}"),
            std::time::Duration::from_secs(20),
            || {
                let list = ctl.ok(&["member", "list"]);
                let line = list.lines().find(|line| line.starts_with(id));
                wait::require(line == expected, || format!("{line:?}"))
            },
        );
    };
    wait_for_member_line(Some(&format!("{id}, unstarted, , https://127.0.0.1:9, , true")));
    let promote_error = ctl.fails(&["member", "promote", id]);
    assert!(promote_error.contains("in sync with leader"), "{promote_error}");
    let duplicate_error = ctl.fails(&["member", "add", "m4", "--peer-urls=https://127.0.0.1:9"]);
    assert!(
        duplicate_error.contains("Peer URLs already exists"),
        "{duplicate_error}"
    );
    ctl.ok(&["member", "update", id, "--peer-urls=https://127.0.0.1:10"]);
    wait_for_member_line(Some(&format!("{id}, unstarted, , https://127.0.0.1:10, , true")));
    assert!(ctl.ok(&["member", "remove", id]).contains("removed from cluster"));
    wait_for_member_line(None);
    let remove_error = ctl.fails(&["member", "remove", id]);
    assert!(remove_error.contains("member not found"), "{remove_error}");
}
