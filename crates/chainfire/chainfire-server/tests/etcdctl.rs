//! Runs Debian's unmodified etcdctl against three members, both in plain text and with TLS and
//! authentication. If etcdctl is not installed, the tests print a message and are skipped.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{self, Signal},
    unistd::Pid,
};
use test_env::wait;

use crate::common;
use crate::common::Cluster;

const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(20);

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

    /// Runs a command that must fail with `expected_error` in its standard error.
    fn fails_with(&self, args: &[&str], expected_error: &str) {
        let errors = self.fails(args);
        assert!(errors.contains(expected_error), "etcdctl {args:?}: {errors}");
    }

    /// Starts a command in the background, with its standard output piped.
    fn spawn(&self, args: &[&str]) -> Child {
        self.command(args).stdout(Stdio::piped()).spawn().unwrap()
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

fn stdout_lines(child: &mut Child) -> impl Iterator<Item = String> + use<> {
    BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok)
}

fn kill_and_wait(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Parses the first integer field called `name` in a JSON response, which etcdctl prints on one line.
fn json_integer(text: &str, name: &str) -> i64 {
    let (_, rest) = text
        .split_once(&format!("\"{name}\":"))
        .unwrap_or_else(|| panic!("no {name} in {text}"));
    let digits: String = rest
        .chars()
        .take_while(|c| c.is_ascii_digit() || *c == '-')
        .collect();
    digits.parse().unwrap()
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
    // The certificate's common name is not a user, so it has no permissions.
    ctl.fails_with(&["put", "a", "1"], "etcdserver: permission denied");
    tour(&root).await;

    // A client that has only the CA, and no certificate, gets no response.
    let cacert_flag = ctl.auth_flags[0].clone();
    let without_certificate = Etcdctl {
        auth_flags: vec![cacert_flag],
        ..Etcdctl::with_certificate(&cluster)
    };
    without_certificate.fails(&["get", "a", "--command-timeout=2s", "--dial-timeout=1s"]);
}

/// Tries each group of etcdctl's commands. The order matters: `check_keys` starts with an empty store, and
/// leaves the key `a` with the value `2` and a compacted history, which later checks use.
async fn tour(ctl: &Etcdctl<'_>) {
    check_keys(ctl);
    check_transactions(ctl);
    check_watches(ctl);
    check_leases(ctl);
    check_locks(ctl);
    check_interactive_mode(ctl);
    check_continuous_keep_alive(ctl);
    check_elections(ctl);
    check_mirroring(ctl).await;
    check_snapshots(ctl);
    check_status_and_maintenance(ctl);
    check_membership_changes(ctl);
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
    // The benchmark deletes its keys when it ends.
    assert_eq!(
        ctl.ok(&["get", "/etcdctl-check-perf/", "--prefix", "--keys-only"]),
        ""
    );
}

fn check_keys(ctl: &Etcdctl<'_>) {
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

    // The revision before the second put of `a` still has the first value.
    let json = ctl.ok(&["get", "a", "-w", "json"]);
    let revision = json_integer(&json, "mod_revision");
    assert_eq!(
        ctl.ok(&["get", "a", &format!("--rev={}", revision - 1)]),
        "a\n1\n"
    );
    // `s` stands for serializable.
    assert_eq!(ctl.ok(&["get", "a", "--consistency=s"]), "a\n2\n");

    assert_eq!(ctl.ok(&["del", "ab", "--prev-kv"]), "1\nab\n3\n");
    assert_eq!(ctl.ok(&["del", "--prefix", "nothing"]), "0\n");

    check_invalid_requests(ctl, revision);
    check_oversized_value(ctl);
}

/// etcdctl prints etcd's message for each invalid request. Compacts the history just past `revision`.
fn check_invalid_requests(ctl: &Etcdctl<'_>, revision: i64) {
    ctl.ok(&["put", "later", "1"]);
    ctl.ok(&["compact", &format!("{}", revision + 1)]);
    ctl.fails_with(&["get", "a", "--rev=2"], "required revision has been compacted");
    ctl.fails_with(
        &["get", "a", "--rev=999999"],
        "required revision is a future revision",
    );
    ctl.fails_with(
        &["put", "a", "--ignore-value", "--lease=77"],
        "requested lease not found",
    );
    ctl.fails_with(&["put", "missing", "--ignore-value"], "key not found");
    // This prefix is reserved for one of Hearth's services.
    ctl.fails_with(&["put", "/aegis/x", "1"], "etcdserver: permission denied");
}

/// An oversized value is passed on standard input, because it is too long for an argument.
fn check_oversized_value(ctl: &Etcdctl<'_>) {
    // The request limit is 1.5 MiB.
    let value = vec![b'x'; 1_600_000];
    let mut put = ctl
        .command(&["put", "big"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    put.stdin.take().unwrap().write_all(&value).unwrap();
    let stderr = put.wait_with_output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&stderr).contains("etcdserver: request is too large"));
}

fn check_transactions(ctl: &Etcdctl<'_>) {
    // Blank lines separate the comparisons, the success operations and the failure operations.
    let input = "value(\"a\") = \"2\"\n\nput a 3\nget a\n\nput a 9\n\n";
    assert_eq!(ctl.ok_with_stdin(&["txn"], input), "SUCCESS\n\nOK\n\na\n3\n");
    // `a` is now `3`, so the same comparison fails.
    assert_eq!(
        ctl.ok_with_stdin(&["txn"], "value(\"a\") = \"2\"\n\nput a 3\n\nget a\n\n"),
        "FAILURE\n\na\n3\n"
    );
}

fn check_watches(ctl: &Etcdctl<'_>) {
    let start = json_integer(&ctl.ok(&["get", "a", "-w", "json"]), "revision");
    let args = [
        "watch",
        "--prefix",
        "w",
        "--prev-kv",
        &format!("--rev={}", start + 1),
    ];
    let mut watch = ctl.spawn(&args);
    ctl.ok(&["put", "w1", "x"]);
    ctl.ok(&["put", "w1", "y"]);
    ctl.ok(&["put", "other", "z"]);
    ctl.ok(&["del", "w1"]);
    // Each event is its type, the previous key and value if any, then the new key and value.
    let created = ["PUT", "w1", "x"].as_slice();
    let replaced = ["PUT", "w1", "x", "w1", "y"].as_slice();
    let deleted = ["DELETE", "w1", "y", "w1"].as_slice();
    let expected = [created, replaced, deleted].concat();
    // etcdctl prints a blank line for an absent value. Only non-empty lines are compared.
    let seen: Vec<String> = stdout_lines(&mut watch)
        .filter(|line| !line.is_empty())
        .take(expected.len())
        .collect();
    kill_and_wait(watch);
    assert_eq!(seen, expected);

    // `check_keys` has compacted revision 2.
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

fn check_leases(ctl: &Etcdctl<'_>) {
    let granted = ctl.ok(&["lease", "grant", "60"]);
    assert!(granted.ends_with("granted with TTL(60s)\n"), "{granted}");
    // The output is `lease ID granted with ...`.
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
    ctl.fails_with(&["lease", "revoke", id], "requested lease not found");
    // The server responds with TTL 0 and no error. The client turns that into an error.
    ctl.fails_with(
        &["lease", "keep-alive", "--once", id],
        "requested lease not found",
    );
}

/// `lock` is implemented in the client, so it exercises leases, transactions, sorted ranges and watches
/// together.
fn check_locks(ctl: &Etcdctl<'_>) {
    assert_eq!(
        ctl.ok(&["lock", "mutex", "--ttl=5", "--", "echo", "held"]),
        "held\n"
    );
    // Five processes compete for the lock. Each must get it and print its number.
    let waiters: Vec<Child> = (0..5)
        .map(|n| ctl.spawn(&["lock", "mutex", "--", "echo", &format!("{n}")]))
        .collect();
    for (n, child) in waiters.into_iter().enumerate() {
        let out = child.wait_with_output().unwrap();
        assert_eq!(String::from_utf8_lossy(&out.stdout), format!("{n}\n"));
    }
}

/// `watch -i` and `txn -i` read their commands from standard input.
fn check_interactive_mode(ctl: &Etcdctl<'_>) {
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
    let mut lines = stdout_lines(&mut child);
    // The response to `progress` proves that both watchers have been created.
    assert!(lines.next().unwrap().contains("progress notify"));
    ctl.ok(&["put", "i1", "x"]);
    ctl.ok(&["put", "i22", "y"]);
    // Each watcher prints three lines for its event.
    let mut seen: Vec<String> = lines
        .filter(|line| !line.contains("progress notify"))
        .take(6)
        .collect();
    kill_and_wait(child);
    // The events of different watchers may come in any order.
    seen.sort();
    assert_eq!(seen, ["PUT", "PUT", "i1", "i22", "x", "y"]);
}

/// Without `--once`, the keep-alive renews until it is killed.
fn check_continuous_keep_alive(ctl: &Etcdctl<'_>) {
    let granted = ctl.ok(&["lease", "grant", "2"]);
    let id = granted.split_whitespace().nth(1).unwrap();
    let mut keep_alive = ctl.spawn(&["lease", "keep-alive", id]);
    let renewals: Vec<String> = stdout_lines(&mut keep_alive).take(3).collect();
    kill_and_wait(keep_alive);
    assert_eq!(renewals, vec![format!("lease {id} keepalived with TTL(2)"); 3]);
}

/// Two candidates campaign in the election `post`. etcdctl prints a leader as two lines: its key and its
/// proposal.
fn check_elections(ctl: &Etcdctl<'_>) {
    let mut first = ctl.spawn(&["elect", "post", "one"]);
    let mut first_lines = stdout_lines(&mut first);
    assert!(first_lines.next().unwrap().starts_with("post/"));
    assert_eq!(first_lines.next().unwrap(), "one");

    let mut observer = ctl.spawn(&["elect", "--listen", "post"]);
    let observed: Vec<String> = stdout_lines(&mut observer).take(2).collect();
    kill_and_wait(observer);
    assert_eq!(observed.last().unwrap(), "one");

    // The second candidate wins once SIGINT has made the first one resign.
    let mut second = ctl.spawn(&["elect", "post", "two"]);
    let mut second_lines = stdout_lines(&mut second);
    signal::kill(Pid::from_raw(first.id().cast_signed()), Signal::SIGINT).unwrap();
    first.wait_with_output().unwrap();
    assert!(second_lines.next().unwrap().starts_with("post/"));
    assert_eq!(second_lines.next().unwrap(), "two");
    kill_and_wait(second);
}

/// `make-mirror` copies the existing keys under a prefix to another cluster, and then replicates later
/// changes.
async fn check_mirroring(ctl: &Etcdctl<'_>) {
    let other = Cluster::start(1).await;
    let destination = Etcdctl::plain(&other);
    ctl.ok(&["put", "mirror/1", "x"]);
    let endpoint = &other.members[0].client;
    let mirror = ctl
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
    kill_and_wait(mirror);
}

/// The file that `etcdctl snapshot save` writes is a complete Chainfire backup.
fn check_snapshots(ctl: &Etcdctl<'_>) {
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

fn check_status_and_maintenance(ctl: &Etcdctl<'_>) {
    let list = ctl.ok(&["member", "list"]);
    assert_eq!(
        list.lines().filter(|line| line.contains("started")).count(),
        3,
        "{list}"
    );
    // The columns of `endpoint status` are endpoint, id, version, size, is leader, is learner, and more. No
    // member is a learner, so `true` can only mean "is leader".
    let is_leader = |line: &str| line.contains(", true, ");
    let status = ctl.ok(&["endpoint", "status"]);
    assert_eq!(status.lines().count(), 3, "{status}");
    assert_eq!(
        status.lines().filter(|line| is_leader(line)).count(),
        1,
        "one leader: {status}"
    );
    // The members report the etcd version that they are compatible with.
    assert!(status.contains(", 3.6."), "{status}");
    ctl.ok(&["endpoint", "health"]);
    ctl.ok(&["endpoint", "hashkv"]);
    ctl.ok(&["alarm", "list"]);
    ctl.ok(&["defrag"]);

    let follower = status.lines().find(|line| !is_leader(line)).unwrap();
    let id = follower.split(", ").nth(1).unwrap();
    assert!(ctl.ok(&["move-leader", id]).contains("Leadership transferred"));
}

/// Adds a learner that never starts, changes its peer URL, and removes it.
fn check_membership_changes(ctl: &Etcdctl<'_>) {
    let add = [
        "member",
        "add",
        "m3",
        "--peer-urls=https://127.0.0.1:9",
        "--learner",
    ];
    // Retry, because an addition is refused until the members have announced their names and client URLs,
    // which they do shortly after they start.
    let out = wait::until("the learner is added", MEMBERSHIP_TIMEOUT, || {
        let out = ctl.output(&add);
        if out.status.success() {
            Ok(out)
        } else {
            Err(String::from_utf8_lossy(&out.stderr).into_owned())
        }
    });
    let added = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        added.contains("added to cluster"),
        "{added}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    // The output starts with `Member ID added`.
    let id = added.split_whitespace().nth(1).unwrap();
    // The columns are id, status, name, peer URLs, client URLs and is learner.
    let learner_line = |peer_url: &str| format!("{id}, unstarted, , {peer_url}, , true");
    wait_for_member_line(ctl, id, Some(&learner_line("https://127.0.0.1:9")));

    ctl.fails_with(&["member", "promote", id], "in sync with leader");
    ctl.fails_with(
        &["member", "add", "m4", "--peer-urls=https://127.0.0.1:9"],
        "Peer URLs already exists",
    );

    ctl.ok(&["member", "update", id, "--peer-urls=https://127.0.0.1:10"]);
    wait_for_member_line(ctl, id, Some(&learner_line("https://127.0.0.1:10")));

    assert!(ctl.ok(&["member", "remove", id]).contains("removed from cluster"));
    wait_for_member_line(ctl, id, None);
    ctl.fails_with(&["member", "remove", id], "member not found");
}

/// Waits until `member list` has the `expected` line for member `id`, or no line if `expected` is `None`.
/// This polls, because each list comes from one member, which may not have applied the last change yet.
fn wait_for_member_line(ctl: &Etcdctl<'_>, id: &str, expected: Option<&str>) {
    wait::until(&format!("the member is {expected:?}"), MEMBERSHIP_TIMEOUT, || {
        let list = ctl.ok(&["member", "list"]);
        let line = list.lines().find(|line| line.starts_with(id));
        wait::require(line == expected, || format!("{line:?}"))
    });
}
