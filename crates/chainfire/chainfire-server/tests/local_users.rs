//! Access control for plain-text connections on loopback. Root and the cluster's *owner*, the Unix user who
//! owns the data directory, have full access. Other local users can access only the keys outside the prefixes
//! of Hearth's services, such as `/aegis/`. The clients are real programs that run under another uid.

use std::{
    collections::BTreeSet,
    os::unix::{fs::FileExt, process::CommandExt},
    process::{Command, Output},
};

use chainfire_core::OpError::{self, KeyReserved, LeaseReserved, OwnerRequired, SpaceReserved};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};

use crate::common::{Cluster, run_with_stdin};

const ROOT_UID: u32 = 0;
const OTHER_UID: u32 = 54_321;
/// In a table of expected errors: the request succeeds.
const ALLOWED: Option<OpError> = None;
/// A key of a service. `start_with_secret` stores [`SECRET_VALUE`] in it.
const SECRET_KEY: &str = "/aegis/v1/secret/key";
const SECRET_VALUE: &str = "sealed";

/// A local user, and the member that its programs connect to.
struct User {
    uid: u32,
    endpoint: String,
}

impl User {
    fn new(uid: u32, cluster: &Cluster) -> User {
        let endpoint = cluster.members[0].client.clone();
        User { uid, endpoint }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .uid(self.uid)
            .gid(self.uid)
            .current_dir("/")
            .env("NO_PROXY", "*");
        command
    }

    fn etcdctl_command(&self, line: &str) -> Command {
        let mut command = self.command("etcdctl");
        command
            .env("ETCDCTL_API", "3")
            .args(["--command-timeout=60s", "--dial-timeout=60s"]);
        command
            .args(["--endpoints", &self.endpoint])
            .args(line.split(' '));
        command
    }

    /// Runs an etcdctl command line that must succeed, and returns its output.
    fn ok(&self, line: &str) -> String {
        let output = self.etcdctl_command(line).output().unwrap();
        assert!(
            output.status.success(),
            "etcdctl {line}: {}",
            combined_output(&output)
        );
        combined_output(&output)
    }

    fn assert_refused(&self, line: &str, error: OpError) {
        let output = combined_output(&self.etcdctl_command(line).output().unwrap());
        assert!(output.contains(error.text()), "etcdctl {line}: {output}");
    }

    /// Posts `body` with curl, and returns the response's headers, body and trailers.
    fn post(&self, path: &str, options: &[&str], body: &[u8]) -> String {
        let body_file = tempfile::tempfile().unwrap();
        // Unlike `write_all`, this leaves the file's offset at the start, where curl begins to read.
        body_file.write_all_at(body, 0).unwrap();
        let mut curl = self.command("curl");
        // `-D-` prints the headers and trailers, and `@-` reads the body from standard input.
        curl.args(["-sS", "--max-time", "60", "-D-", "--data-binary", "@-"])
            .args(options)
            .arg(format!("http://{}{path}", self.endpoint))
            .stdin(body_file);
        combined_output(&curl.output().unwrap())
    }

    /// Calls a gRPC method, and returns the status in the response.
    fn grpc_status(&self, method: &MethodDescriptor, request: &Value) -> tonic::Status {
        let message = DynamicMessage::deserialize(method.input(), request)
            .unwrap()
            .encode_to_vec();

        // A gRPC frame is a compression flag, the message's length and the message.
        let mut frame = vec![0_u8];
        frame.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
        frame.extend(message);
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let options = [
            "--http2-prior-knowledge",
            "-Hcontent-type: application/grpc",
            "-o/dev/null",
        ];
        let response = self.post(&path, &options, &frame);

        // The body was discarded, so the response has only the headers and trailers, which hold the status.
        let mut headers = http::HeaderMap::new();
        for line in response.lines() {
            if let Some((name, value)) = line.trim_end().split_once(": ") {
                let name: http::HeaderName = name.parse().unwrap();
                headers.append(name, value.parse().unwrap());
            }
        }
        tonic::Status::from_header_map(&headers).unwrap_or_else(|| panic!("{path}: {response}"))
    }
}

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

fn base64(text: &str) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text)
}

/// Starts one member that stores a secret and a key attached to a service's lease. Returns the cluster and
/// the lease's id, or `None` if the test must be skipped.
async fn start_with_secret(config: &str) -> Option<(Cluster, i64)> {
    if Command::new("true").uid(OTHER_UID).status().is_err() {
        test_env::unsupported("running a program as another user needs root");
        return None;
    }
    if Command::new("etcdctl").arg("help").output().is_err() {
        test_env::skip("etcdctl is not installed (apt install etcd-client)");
        return None;
    }
    let cluster = Cluster::start_with(1, config).await;
    let aegis = cluster.client("service/aegis");
    aegis.put(SECRET_KEY, SECRET_VALUE).await.unwrap();
    let lease = aegis.lease_grant(3_600).await.unwrap().id();
    aegis
        .put_with_lease("/aegis/v1/leader", "a", lease)
        .await
        .unwrap();
    Some((cluster, lease))
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_as_the_owner_and_as_another_user() {
    let Some((cluster, service_lease)) = start_with_secret("bcrypt_cost = 4").await else {
        return;
    };
    let root = User::new(ROOT_UID, &cluster);
    let other = User::new(OTHER_UID, &cluster);

    check_key_access(&other);

    // A snapshot holds all keys, so it is refused even if the user can write the file.
    let files = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(files.path(), Some(OTHER_UID), None).unwrap();
    let save = format!("snapshot save {}/backup", files.path().display());
    other.assert_refused(&save, OwnerRequired);

    check_lease_access(&cluster, &root, &other, service_lease).await;

    // A third user is refused until it becomes the owner of the data directory. Then it has full access, like
    // root.
    let owner = User::new(OTHER_UID + 1, &cluster);
    owner.assert_refused(&format!("get {SECRET_KEY}"), KeyReserved);
    std::os::unix::fs::chown(cluster.members[0].dir.join("data"), Some(owner.uid), None).unwrap();
    for user in [&root, &owner] {
        assert!(user.ok("get --prefix /").contains(SECRET_VALUE));
    }
    root.ok(&save);
    assert_eq!(root.ok("member list").lines().count(), 1);
    for line in [
        "compact 2",
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        owner.ok(line);
    }

    // The owner has now enabled auth. etcd's roles can only restrict the access that the connection has, so
    // signing in as etcd's root does not give the other user more.
    other.ok("--user root:secret put /app/a 2");
    other.assert_refused(&format!("--user root:secret get {SECRET_KEY}"), KeyReserved);
    other.assert_refused("--user root:secret auth disable", OwnerRequired);
}

/// Another user may use its own keys, but can neither administer nor reach the services' keys.
fn check_key_access(other: &User) {
    other.ok("put /app/a 1");
    assert_eq!(other.ok("get --prefix /app/"), "/app/a\n1\n");
    other.ok("endpoint health");
    other.assert_refused("member add x --peer-urls https://127.0.0.1:1", OwnerRequired);
    other.assert_refused("user add root:secret", OwnerRequired);
    other.assert_refused("compact 2", OwnerRequired);
    for line in [
        &format!("get {SECRET_KEY}"),
        "get --prefix /",
        "get --from-key /a",
        "del --prefix /",
        "watch --rev 1 --prefix /",
    ] {
        other.assert_refused(line, KeyReserved);
    }

    // A comparison would leak the value bit by bit. The blank lines end the transaction's three sections.
    let compare = format!("value(\"{SECRET_KEY}\") > \"a\"\n\n\n\n");
    let output = run_with_stdin(other.etcdctl_command("txn"), &compare);
    assert!(combined_output(&output).contains(KeyReserved.text()));
}

/// The other user can list and use its own leases, but not a service's, even one that has no key yet.
async fn check_lease_access(cluster: &Cluster, root: &User, other: &User, service_lease: i64) {
    let unused_lease = cluster
        .client("service/aegis")
        .lease_grant(3_600)
        .await
        .unwrap()
        .id();
    // The output is `lease ID granted with ...`, with the id in hexadecimal.
    let granted = other.ok("lease grant 3600");
    let own_lease = granted.split(' ').nth(1).unwrap();
    assert_eq!(other.ok("lease list"), format!("found 1 leases\n{own_lease}\n"));
    other.ok(&format!("put --lease {own_lease} /app/b 1"));
    other.ok(&format!("lease keep-alive --once {own_lease}"));
    other.ok(&format!("lease revoke {own_lease}"));
    other.ok("lock /app/lock true");
    other.assert_refused(&format!("lease revoke {service_lease:x}"), LeaseReserved);
    let all_leases = root.ok("lease list");
    assert!(
        all_leases.contains(&format!("{service_lease:x}"))
            && all_leases.contains(&format!("{unused_lease:x}")),
        "{all_leases}"
    );
}

/// A request for each method, with the error that another user should get. Watch is tested with etcdctl
/// instead.
fn request_per_method(service_lease: i64) -> Vec<(&'static str, Value, Option<OpError>)> {
    let secret = base64(SECRET_KEY);
    let own_key = base64("/app/a");
    let reserved_name = base64("/aegis/v1");
    // In etcd's API, the range from `\0` to `\0` selects all keys.
    let all_keys = json!({"key": base64("\0"), "range_end": base64("\0")});
    // Hides an operation in a transaction within a transaction.
    let nested = |op: Value| json!({"failure": [{"request_txn": {"success": [op]}}]});
    let leader = json!({"leader": {"name": reserved_name, "key": secret, "rev": 2}});
    let url = json!({"peerURLs": ["https://127.0.0.1:1"]});
    let mut table = vec![
        ("Range", json!({"key": own_key}), ALLOWED),
        (
            "Range",
            json!({"key": secret, "count_only": true, "serializable": true}),
            Some(KeyReserved),
        ),
        ("RangeStream", all_keys.clone(), Some(KeyReserved)),
        ("Put", json!({"key": secret}), Some(KeyReserved)),
        (
            "Put",
            json!({"key": own_key, "lease": service_lease}),
            Some(LeaseReserved),
        ),
        ("DeleteRange", all_keys.clone(), Some(KeyReserved)),
        (
            "Txn",
            nested(json!({"request_range": all_keys})),
            Some(KeyReserved),
        ),
        (
            "Txn",
            nested(json!({"request_put": {"key": own_key, "lease": service_lease}})),
            Some(LeaseReserved),
        ),
        ("Txn", nested(json!({"request_put": {"key": own_key}})), ALLOWED),
        ("LeaseGrant", json!({"TTL": 60}), ALLOWED),
        ("LeaseLeases", json!({}), ALLOWED),
        ("LeaseRevoke", json!({"ID": service_lease}), Some(LeaseReserved)),
        (
            "LeaseKeepAlive",
            json!({"ID": service_lease}),
            Some(LeaseReserved),
        ),
        (
            "LeaseTimeToLive",
            json!({"ID": service_lease}),
            Some(LeaseReserved),
        ),
        ("Lock", json!({"name": reserved_name}), Some(KeyReserved)),
        (
            "Lock",
            json!({"name": own_key, "lease": service_lease}),
            Some(LeaseReserved),
        ),
        ("Unlock", json!({"key": secret}), Some(KeyReserved)),
        ("Campaign", json!({"name": reserved_name}), Some(KeyReserved)),
        ("Leader", json!({"name": reserved_name}), Some(KeyReserved)),
        ("Observe", json!({"name": reserved_name}), Some(KeyReserved)),
        ("Proclaim", leader.clone(), Some(KeyReserved)),
        ("Resign", leader, Some(KeyReserved)),
        ("MemberList", json!({}), ALLOWED),
        ("MemberAdd", url.clone(), Some(OwnerRequired)),
        ("MemberUpdate", url, Some(OwnerRequired)),
        ("Status", json!({}), ALLOWED),
        ("Alarm", json!({"action": "GET"}), ALLOWED),
        (
            "Alarm",
            json!({"action": "ACTIVATE", "alarm": "NOSPACE"}),
            Some(OwnerRequired),
        ),
        ("AuthStatus", json!({}), ALLOWED),
        ("Authenticate", json!({}), Some(OpError::AuthNotEnabled)),
    ];
    let owner_only_methods = [
        "Compact",
        "MemberRemove",
        "MemberPromote",
        "Defragment",
        "Hash",
        "HashKV",
        "Snapshot",
        "MoveLeader",
        "Downgrade",
        "AuthEnable",
        "AuthDisable",
        "UserAdd",
        "UserGet",
        "UserList",
        "UserDelete",
        "UserChangePassword",
        "UserGrantRole",
        "UserRevokeRole",
        "RoleAdd",
        "RoleGet",
        "RoleList",
        "RoleDelete",
        "RoleGrantPermission",
        "RoleRevokePermission",
    ];
    for method in owner_only_methods {
        table.push((method, json!({}), Some(OwnerRequired)));
    }
    table
}

#[tokio::test(flavor = "multi_thread")]
async fn another_user_is_restricted_in_every_method_and_the_gateway() {
    let default_config = "";
    let Some((cluster, service_lease)) = start_with_secret(default_config).await else {
        return;
    };
    let other = User::new(OTHER_UID, &cluster);

    // The table must have a request for every method of the API.
    let pool = DescriptorPool::decode(chainfire_client::wire::DESCRIPTORS).unwrap();
    let methods: Vec<MethodDescriptor> = pool
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .collect();
    let mut tested = BTreeSet::from(["Watch"]);
    for (name, request, refusal) in request_per_method(service_lease) {
        let method = methods.iter().find(|method| method.name() == name).unwrap();
        // The status of a successful call has an empty message.
        let expected_message = refusal.map_or("", OpError::text);
        let status = other.grpc_status(method, &request);
        assert_eq!(status.message(), expected_message, "{name} {request}");
        tested.insert(name);
    }
    assert_eq!(tested, methods.iter().map(MethodDescriptor::name).collect());

    check_gateway_access(&cluster, &other);
}

/// The JSON gateway applies the same rules as gRPC.
fn check_gateway_access(cluster: &Cluster, other: &User) {
    let read = json!({"key": base64(SECRET_KEY)}).to_string();
    for (path, body, expected) in [
        ("/v3/kv/range", read.as_str(), KeyReserved.text()),
        ("/v3beta/kv/range", &read, KeyReserved.text()),
        ("/v3/maintenance/snapshot", "{}", OwnerRequired.text()),
        ("/v3/auth/user/add", r#"{"name": "root"}"#, OwnerRequired.text()),
        // The key is `a` in base64. A successful response has a revision.
        ("/v3beta/kv/put", r#"{"key": "YQ=="}"#, "\"revision\""),
        // etcd's v2 API is not served at all.
        ("/v2/keys/a", "", "404 Not Found"),
    ] {
        let response = other.post(path, &[], body.as_bytes());
        assert!(response.contains(expected), "{path}: {response}");
    }

    // Root can read the secret.
    let response = User::new(ROOT_UID, cluster).post("/v3/kv/range", &[], read.as_bytes());
    assert!(response.contains(&base64(SECRET_VALUE)), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_user_cannot_use_up_the_quota() {
    const QUOTA: usize = 1 << 20;
    let Some((cluster, _)) = start_with_secret(&format!("quota_bytes = {QUOTA}")).await else {
        return;
    };
    let other = User::new(OTHER_UID, &cluster);
    let output = run_with_stdin(other.etcdctl_command("put /app/big"), &"x".repeat(QUOTA / 2));
    assert!(output.status.success(), "{}", combined_output(&output));
    // This write would reach into the part of the quota that is reserved for the owner.
    let output = run_with_stdin(other.etcdctl_command("put /app/more"), &"x".repeat(QUOTA * 2 / 3));
    assert!(
        combined_output(&output).contains(SpaceReserved.text()),
        "{}",
        combined_output(&output)
    );
    // The services can still write.
    cluster
        .client("service/aegis")
        .put(SECRET_KEY, "new")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_do_not_reach_into_the_reserve_together() {
    const QUOTA: usize = 1 << 20;
    let cluster = Cluster::start_with(1, &format!("quota_bytes = {QUOTA}")).await;
    let service = cluster.client("service/flashdns");
    let put = |number| service.put(format!("/flashdns/{number}"), vec![0; QUOTA / 16]);
    let may_use_reserve = false;
    let puts = futures::future::join_all((0..64).map(put));
    let outcomes = chainfire_client::with_reserve(may_use_reserve, puts).await;
    let accepted = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    assert!(
        (1..=12).contains(&accepted),
        "{accepted} of 16 parts of the quota"
    );
}
