//! Tests of etcd's users and roles against real members: Debian's etcdctl over TLS, simple and JWT tokens,
//! restarts, loss of the member that issued a token, and cancellation of watches whose permission is revoked.

mod refusals;

use std::{
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};

use crate::common;
use crate::common::{Cluster, WAIT_TIMEOUT};
use chainfire_client::wire::{
    authpb,
    etcdserverpb::{
        self as pb, auth_client::AuthClient, kv_client::KvClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};
use chainfire_client::{Client, ClientConfig, Error, WatchOptions, WatchUpdate};
use tokio_stream::StreamExt;
use tonic::{
    Code, Request, Status,
    transport::{Channel, Endpoint},
};

/// The lowest bcrypt cost, because these tests hash many passwords.
const FAST_BCRYPT: &str = "bcrypt_cost = 4";
const DENIED: &str = "etcdserver: permission denied";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
/// The line that a member logs when it installs a snapshot.
const SNAPSHOT_INSTALLED_LOG: &str = "the state was replaced by a snapshot";

/// Runs etcdctl over TLS with a certificate that has only a common name, and optionally as a user.
struct Etcdctl<'a> {
    cluster: &'a Cluster,
    tls: Vec<String>,
    user: Option<&'a str>,
}

impl<'a> Etcdctl<'a> {
    fn new(cluster: &'a Cluster, common_name: &str) -> Etcdctl<'a> {
        let files = cluster.issue_certificate(common_name);
        Etcdctl {
            cluster,
            tls: vec![
                format!("--cacert={}", files.ca.display()),
                format!("--cert={}", files.cert.display()),
                format!("--key={}", files.key.display()),
            ],
            user: None,
        }
    }

    /// Returns a copy that signs in with `NAME:PASSWORD`.
    fn user(&self, user: &'a str) -> Etcdctl<'a> {
        Etcdctl {
            cluster: self.cluster,
            tls: self.tls.clone(),
            user: Some(user),
        }
    }

    fn run(&self, args: &[&str]) -> Output {
        let user = self.user.map(|user| format!("--user={user}"));
        let mut all_args: Vec<&str> = self.tls.iter().map(String::as_str).collect();
        all_args.extend(user.as_deref());
        all_args.extend(args);
        self.cluster.etcdctl_tls(&all_args)
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn ok(&self, args: &[&str]) -> String {
        let out = self.run(args);
        let text = String::from_utf8_lossy(&out.stdout);
        let errors = String::from_utf8_lossy(&out.stderr);
        assert!(
            out.status.success(),
            "etcdctl {args:?}: {text}{errors}\n{}",
            self.cluster.logs()
        );
        text.into_owned()
    }

    /// Runs a command that must fail with `expected_error` in its standard error.
    fn fails(&self, args: &[&str], expected_error: &str) {
        let out = self.run(args);
        assert!(!out.status.success(), "etcdctl {args:?} must fail");
        let errors = String::from_utf8_lossy(&out.stderr);
        assert!(errors.contains(expected_error), "etcdctl {args:?}: {errors}");
    }
}

/// Returns an etcdctl that uses TLS without a client certificate. `user` is `NAME:PASSWORD`.
fn without_client_cert<'a>(cluster: &'a Cluster, user: Option<&'a str>) -> Etcdctl<'a> {
    // The certificate is issued only to get the path of the CA.
    let ca = format!("--cacert={}", cluster.issue_certificate("nobody").ca.display());
    Etcdctl {
        cluster,
        tls: vec![ca, "--command-timeout=5s".into()],
        user,
    }
}

fn is_etcdctl_installed(cluster: &Cluster) -> bool {
    let is_installed = cluster.etcdctl(&["version"]).is_some();
    if !is_installed {
        println!("SKIPPED: etcdctl is not installed (apt install etcd-client)");
    }
    is_installed
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_manages_users_and_roles_over_tls() {
    let cluster = Cluster::start_with(3, FAST_BCRYPT).await;
    if !is_etcdctl_installed(&cluster) {
        return;
    }
    let ctl = Etcdctl::new(&cluster, "nobody-special");
    ctl.fails(&["auth", "enable"], "etcdserver: root user does not exist");
    create_users_and_roles(&ctl);
    // etcdctl 3.4 grants the root role to the root user by itself, which requires that user's credentials.
    assert_eq!(
        ctl.user("root:r").ok(&["auth", "enable"]),
        "Authentication Enabled\n"
    );

    check_permissions_are_enforced(&ctl);
    check_auth_changes_take_effect(&ctl);

    // Once auth is disabled, anybody may write, and credentials do no harm.
    let root = ctl.user("root:r");
    assert_eq!(root.ok(&["auth", "disable"]), "Authentication Disabled\n");
    assert_eq!(ctl.ok(&["put", "anything", "1"]), "OK\n");
    ctl.user("root:r").ok(&["get", "anything"]);
}

/// Creates these users, and the keys `k`, `p1` and `q`:
///
/// - `root`, with the password `r`.
/// - `alice`, with the password `a`. Her role `reader` may read `k` and the prefix `p`.
/// - `bob`, without a password. His role `writer` may read and write `w..w5`, and write from `z` on.
fn create_users_and_roles(ctl: &Etcdctl<'_>) {
    assert_eq!(ctl.ok(&["user", "add", "root:r"]), "User root created\n");
    assert_eq!(ctl.ok(&["user", "add", "alice:a"]), "User alice created\n");
    assert_eq!(
        ctl.ok(&["user", "add", "bob", "--no-password"]),
        "User bob created\n"
    );
    ctl.fails(
        &["user", "add", "alice:b"],
        "etcdserver: user name already exists",
    );
    assert_eq!(ctl.ok(&["user", "list"]), "alice\nbob\nroot\n");

    // Create roles with each kind of key range.
    assert_eq!(ctl.ok(&["role", "add", "reader"]), "Role reader created\n");
    assert_eq!(ctl.ok(&["role", "add", "writer"]), "Role writer created\n");
    ctl.fails(&["role", "add", "reader"], "etcdserver: role name already exists");
    assert_eq!(ctl.ok(&["role", "list"]), "reader\nwriter\n");
    ctl.ok(&["role", "grant-permission", "reader", "read", "k"]);
    ctl.ok(&["role", "grant-permission", "reader", "read", "p", "--prefix"]);
    ctl.ok(&["role", "grant-permission", "writer", "readwrite", "w", "w5"]);
    ctl.ok(&["role", "grant-permission", "writer", "write", "z", "--from-key"]);
    let output = ctl.ok(&["role", "get", "reader"]);
    assert!(
        output.contains("KV Read:\n\tk\n\t[p, q) (prefix p)\n"),
        "{output}"
    );
    let output = ctl.ok(&["role", "get", "writer"]);
    assert!(
        output.contains("\t[w, w5)\n") && output.contains("\t[z, <open ended>\n"),
        "{output}"
    );
    ctl.fails(&["role", "get", "none"], "etcdserver: role name not found");
    ctl.fails(
        &["role", "grant-permission", "reader", "read", "b", "a"],
        "etcdserver: invalid auth management",
    );

    // Grant the roles to the users.
    ctl.fails(
        &["user", "grant-role", "alice", "none"],
        "etcdserver: role name not found",
    );
    ctl.fails(
        &["user", "grant-role", "none", "reader"],
        "etcdserver: user name not found",
    );
    assert_eq!(
        ctl.ok(&["user", "grant-role", "alice", "reader"]),
        "Role reader is granted to user alice\n"
    );
    ctl.ok(&["user", "grant-role", "bob", "writer"]);
    assert_eq!(ctl.ok(&["user", "get", "alice"]), "User: alice\nRoles: reader\n");

    ctl.ok(&["put", "k", "1"]);
    ctl.ok(&["put", "p1", "1"]);
    ctl.ok(&["put", "q", "1"]);
}

/// Expects the users and keys of [`create_users_and_roles`], with auth enabled.
fn check_permissions_are_enforced(ctl: &Etcdctl<'_>) {
    // The certificate's common name is not a user.
    ctl.fails(&["get", "k"], DENIED);

    // Alice may read `k` and the prefix `p`, and nothing else.
    let alice = ctl.user("alice:a");
    assert_eq!(alice.ok(&["get", "k"]), "k\n1\n");
    assert_eq!(alice.ok(&["get", "p", "--prefix"]), "p1\n1\n");
    for forbidden in [
        "get k --prefix",
        "get k l",
        "get k --from-key",
        "get p --from-key",
        "get o q",
        "put k 2",
        "del k --prev-kv",
        "user list",
        "role list",
        "compact 3",
    ] {
        let args: Vec<&str> = forbidden.split(' ').collect();
        alice.fails(&args, DENIED);
    }

    // A user sees only itself and its own roles, and cannot administer the cluster.
    assert_eq!(
        alice.ok(&["user", "get", "alice"]),
        "User: alice\nRoles: reader\n"
    );
    alice.fails(&["user", "get", "bob"], DENIED);
    alice.ok(&["role", "get", "reader"]);
    alice.fails(&["role", "get", "writer"], DENIED);
    alice.fails(&["member", "remove", "1"], DENIED);
    alice.fails(&["defrag"], DENIED);
    alice.ok(&["member", "list"]);
    alice.ok(&["endpoint", "status"]);
    alice.fails(&["auth", "disable"], DENIED);

    // A wrong password, an unknown user and a user without a password get the same error.
    let failed = "etcdserver: authentication failed, invalid user ID or password";
    ctl.user("alice:wrong").fails(&["get", "k"], failed);
    ctl.user("nobody:a").fails(&["get", "k"], failed);
    ctl.user("bob:x").fails(&["get", "k"], failed);

    // Bob authenticates with a certificate. From `z` on he may only write, so he cannot read a previous
    // value.
    let bob = Etcdctl::new(ctl.cluster, "bob");
    assert_eq!(bob.ok(&["put", "w1", "1"]), "OK\n");
    assert_eq!(bob.ok(&["get", "w", "w5"]), "w1\n1\n");
    assert_eq!(bob.ok(&["put", "zz", "1"]), "OK\n");
    bob.fails(&["get", "zz"], DENIED);
    bob.fails(&["put", "zz", "2", "--prev-kv"], DENIED);
    bob.fails(&["put", "w5", "1"], DENIED);
    // A token takes precedence over the certificate.
    bob.user("alice:a").fails(&["put", "w1", "2"], DENIED);
}

/// Expects the users and keys of [`create_users_and_roles`], with auth enabled.
fn check_auth_changes_take_effect(ctl: &Etcdctl<'_>) {
    let root = ctl.user("root:r");
    let alice = ctl.user("alice:a");

    // The root user and its role cannot be taken away.
    root.fails(&["user", "delete", "root"], "etcdserver: invalid auth management");
    root.fails(&["role", "delete", "root"], "etcdserver: invalid auth management");
    root.fails(
        &["user", "revoke-role", "root", "root"],
        "etcdserver: invalid auth management",
    );

    // Revoking a permission or a role denies the next request.
    root.ok(&["role", "revoke-permission", "reader", "k"]);
    root.fails(
        &["role", "revoke-permission", "reader", "k"],
        "etcdserver: permission is not granted to the role",
    );
    alice.fails(&["get", "k"], DENIED);
    root.ok(&["user", "revoke-role", "alice", "reader"]);
    root.fails(
        &["user", "revoke-role", "alice", "reader"],
        "etcdserver: role is not granted to the user",
    );
    alice.fails(&["get", "p1"], DENIED);
    // Even root may not write keys that belong to Hearth's services.
    root.fails(&["put", "/aegis/x", "1"], DENIED);

    // Deleting a role takes it from its users.
    root.ok(&["user", "grant-role", "alice", "writer"]);
    assert_eq!(alice.ok(&["put", "w2", "1"]), "OK\n");
    root.ok(&["role", "delete", "writer"]);
    assert_eq!(root.ok(&["user", "get", "alice"]), "User: alice\nRoles:\n");
    alice.fails(&["put", "w2", "1"], DENIED);

    // A password stops working when it is changed, or when its user is deleted.
    let mut passwd = root.cluster.etcdctl_command();
    passwd
        .args(&root.tls)
        .args(["--user=root:r", "user", "passwd", "alice", "--interactive=false"]);
    let out = common::run_with_stdin(passwd, "new\n");
    assert!(out.status.success(), "{out:?}");
    alice.fails(&["get", "p1"], "authentication failed");
    // With the new password alice signs in, and is then denied because she has no role left.
    ctl.user("alice:new").fails(&["get", "p1"], DENIED);
    assert_eq!(root.ok(&["user", "delete", "alice"]), "User alice deleted\n");
    ctl.user("alice:new")
        .fails(&["get", "p1"], "authentication failed");
}

/// The parts of an error status that the tests compare.
#[derive(Debug, PartialEq)]
struct Refusal {
    code: Code,
    message: String,
}

/// A plain-text gRPC client for one member, with an optional auth token.
#[derive(Clone)]
struct RawClient {
    channel: Channel,
    token: Option<String>,
}

impl RawClient {
    fn connect(cluster: &Cluster, member: usize) -> RawClient {
        let url = format!("http://{}", cluster.members[member].client);
        RawClient {
            channel: Endpoint::from_shared(url).unwrap().connect_lazy(),
            token: None,
        }
    }

    /// Returns one client for each member, in the order of the members.
    fn connect_to_each(cluster: &Cluster) -> Vec<RawClient> {
        (0..cluster.members.len())
            .map(|member| RawClient::connect(cluster, member))
            .collect()
    }

    fn with_token(&self, token: &str) -> RawClient {
        RawClient {
            channel: self.channel.clone(),
            token: Some(token.to_owned()),
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(WAIT_TIMEOUT);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    /// Adds a user whose password is its name.
    async fn add_user(&self, name: &str) {
        let message = pb::AuthUserAddRequest {
            name: name.into(),
            password: name.into(),
            ..Default::default()
        };
        self.auth().user_add(self.request(message)).await.unwrap();
    }

    async fn add_role(&self, name: &str) {
        let message = pb::AuthRoleAddRequest { name: name.into() };
        self.auth().role_add(self.request(message)).await.unwrap();
    }

    async fn grant_role(&self, user: &str, role: &str) {
        let message = pb::AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        };
        self.auth().user_grant_role(self.request(message)).await.unwrap();
    }

    /// Lets `role` read and write the keys from `key` up to `end`. An empty `end` selects only `key`.
    async fn grant_permission(&self, role: &str, key: &'static str, end: &'static str) {
        let message = pb::AuthRoleGrantPermissionRequest {
            name: role.into(),
            perm: Some(authpb::Permission {
                perm_type: authpb::permission::Type::Readwrite.into(),
                key: key.into(),
                range_end: end.into(),
            }),
        };
        self.auth()
            .role_grant_permission(self.request(message))
            .await
            .unwrap();
    }

    async fn revoke_permission(&self, role: &str, key: &'static str, end: &'static str) {
        let message = pb::AuthRoleRevokePermissionRequest {
            role: role.into(),
            key: key.into(),
            range_end: end.into(),
        };
        self.auth()
            .role_revoke_permission(self.request(message))
            .await
            .unwrap();
    }

    /// Creates the users `root` and `alice`, gives `alice` access to the keys `a..c` through the role `r`,
    /// and enables auth.
    async fn enable_auth_for_root_and_alice(&self) {
        for name in ["root", "alice"] {
            self.add_user(name).await;
        }
        self.grant_role("root", "root").await;
        self.add_role("r").await;
        self.grant_permission("r", "a", "c").await;
        self.grant_role("alice", "r").await;
        let enable = self.request(pb::AuthEnableRequest {});
        self.auth().auth_enable(enable).await.unwrap();
    }

    /// Returns a token for the user `name`, whose password is its name.
    async fn authenticate(&self, name: &str) -> Result<String, Status> {
        let message = pb::AuthenticateRequest {
            name: name.into(),
            password: name.into(),
        };
        let reply = self.auth().authenticate(self.request(message)).await?;
        Ok(reply.into_inner().token)
    }

    /// Returns a copy that sends a new token of the user `name`.
    async fn signed_in_as(&self, name: &str) -> RawClient {
        self.with_token(&self.authenticate(name).await.unwrap())
    }

    /// Puts a key. Returns an error as its code and message.
    async fn put(&self, key: &'static str) -> Result<(), Refusal> {
        let message = pb::PutRequest {
            key: key.into(),
            ..Default::default()
        };
        let reply = KvClient::new(self.channel.clone())
            .put(self.request(message))
            .await;
        reply.map(drop).map_err(|status| Refusal {
            code: status.code(),
            message: status.message().to_owned(),
        })
    }

    /// Returns the number of keys from `key` up to `end`. An empty `end` selects only `key`.
    async fn get(&self, key: &'static str, end: &'static str) -> Result<usize, String> {
        let message = pb::RangeRequest {
            key: key.into(),
            range_end: end.into(),
            ..Default::default()
        };
        let reply = KvClient::new(self.channel.clone())
            .range(self.request(message))
            .await;
        reply
            .map(|reply| reply.into_inner().kvs.len())
            .map_err(|status| status.message().to_owned())
    }

    /// Opens a watch and returns its response stream, which starts with the response to the create request.
    async fn watch(&self, key: &'static str, end: &'static str) -> tonic::Streaming<pb::WatchResponse> {
        let create = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
                key: key.into(),
                range_end: end.into(),
                ..Default::default()
            })),
        };
        // Keep the request stream open without sending anything more.
        let mut request = Request::new(tokio_stream::iter([create]).chain(tokio_stream::pending()));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        WatchClient::new(self.channel.clone())
            .watch(request)
            .await
            .unwrap()
            .into_inner()
    }
}

async fn next_response(stream: &mut tonic::Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    let next = tokio::time::timeout(WAIT_TIMEOUT, stream.message()).await;
    next.expect("no watch response in time")
        .unwrap()
        .expect("the watch stream ended")
}

fn refused(code: Code, text: &str) -> Result<(), Refusal> {
    Err(Refusal {
        code,
        message: text.to_owned(),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_is_canceled_when_its_permission_is_revoked() {
    let cluster = Cluster::start_with(1, FAST_BCRYPT).await;
    let client = RawClient::connect(&cluster, 0);
    let mut pre_auth_watch = client.watch("a", "").await;
    assert!(next_response(&mut pre_auth_watch).await.created);
    client.enable_auth_for_root_and_alice().await;
    // The anonymous watch is canceled once auth is enabled.
    let end = next_response(&mut pre_auth_watch).await;
    assert!(end.canceled && end.cancel_reason == DENIED, "{end:?}");
    let root = client.signed_in_as("root").await;
    let alice = client.signed_in_as("alice").await;

    check_unauthorized_watches_are_refused(&client, &alice).await;

    check_open_watches_end_with_their_permission(&root, &alice).await;
}

async fn check_unauthorized_watches_are_refused(without_token: &RawClient, alice: &RawClient) {
    // Each range reaches beyond alice's `a..c`. The end `\0` is unbounded.
    for (key, end) in [("a", "d"), ("a", "\0"), ("c", ""), ("\0", "\0")] {
        let refused = next_response(&mut alice.watch(key, end).await).await;
        assert!(refused.created && refused.canceled, "{key} {end}: {refused:?}");
        assert_eq!(refused.watch_id, -1);
        assert_eq!(refused.cancel_reason.as_str(), DENIED);
    }
    let anonymous = next_response(&mut without_token.watch("a", "").await).await;
    assert_eq!(anonymous.cancel_reason, "etcdserver: user name is empty");
    let bad_token = next_response(&mut without_token.with_token("rubbish.1").watch("a", "").await).await;
    assert_eq!(bad_token.cancel_reason, INVALID_TOKEN);
}

async fn check_open_watches_end_with_their_permission(root: &RawClient, alice: &RawClient) {
    // Alice watches her range `a..c` and, through a second permission of her role `r`, the key `x`.
    root.grant_permission("r", "x", "").await;
    let mut range_watch = alice.watch("a", "c").await;
    let mut key_watch = alice.watch("x", "").await;
    assert!(next_response(&mut range_watch).await.created);
    assert!(next_response(&mut key_watch).await.created);
    root.put("b").await.unwrap();
    assert_eq!(next_response(&mut range_watch).await.events.len(), 1);

    // Revoking the range's permission cancels its watch, which must not deliver the next write.
    root.revoke_permission("r", "a", "c").await;
    root.put("b").await.unwrap();
    let end = next_response(&mut range_watch).await;
    assert!(end.canceled && end.events.is_empty(), "{end:?}");
    assert_eq!(end.cancel_reason, DENIED);

    // The other watch keeps working until its user is deleted.
    root.put("x").await.unwrap();
    assert_eq!(next_response(&mut key_watch).await.events.len(), 1);
    let message = pb::AuthUserDeleteRequest { name: "alice".into() };
    root.auth().user_delete(root.request(message)).await.unwrap();
    let end = next_response(&mut key_watch).await;
    assert!(end.canceled && end.events.is_empty(), "{end:?}");
    assert_eq!(
        alice.put("x").await,
        refused(Code::Unauthenticated, INVALID_TOKEN)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn simple_tokens_survive_their_issuer_and_users_survive_a_full_restart() {
    let mut cluster = Cluster::start_with(3, FAST_BCRYPT).await;
    let clients = RawClient::connect_to_each(&cluster);
    clients[0].enable_auth_for_root_and_alice().await;
    let token = clients[0].authenticate("alice").await.unwrap();
    // The token works immediately, even on members that have not applied its log entry yet.
    for client in &clients {
        assert_eq!(client.with_token(&token).put("a").await, Ok(()));
        assert_eq!(client.with_token(&token).get("a", "c").await, Ok(1));
        assert_eq!(client.with_token(&token).get("a", "d").await, Err(DENIED.into()));
        assert_eq!(client.put("a").await.unwrap_err().code, Code::InvalidArgument);
        let bad_token = client.with_token("abc.1").put("a").await;
        assert_eq!(bad_token, refused(Code::Unauthenticated, INVALID_TOKEN));
    }

    check_token_outlives_its_issuer(&mut cluster, &clients, &token).await;

    check_full_restart(&mut cluster).await;
}

/// Kills member 0, which has issued `token`, and leaves it down.
async fn check_token_outlives_its_issuer(cluster: &mut Cluster, clients: &[RawClient], token: &str) {
    cluster.members[0].kill();
    for client in &clients[1..] {
        // As in etcd, a write that was forwarded to the dead leader times out.
        common::eventually("a new leader is elected", async || {
            let put = client.with_token(token).put("b").await;
            assert!(
                matches!(
                    put,
                    Ok(())
                        | Err(Refusal {
                            code: Code::Unavailable,
                            ..
                        })
                ),
                "{put:?}"
            );
            put.is_ok()
        })
        .await;
    }
}

/// Checks that users and roles outlive a restart of all members. Expects that member 0 is already down, and
/// that the keys `a` and `b` exist.
async fn check_full_restart(cluster: &mut Cluster) {
    for member in &mut cluster.members[1..] {
        member.kill();
    }
    for member in &mut cluster.members {
        member.start();
    }
    common::eventually("the members serve", async || {
        for member in 0..3 {
            let client = RawClient::connect(cluster, member);
            if client.authenticate("alice").await.is_err() {
                return false;
            }
        }
        true
    })
    .await;
    let restarted = RawClient::connect(cluster, 1);
    let alice = restarted.signed_in_as("alice").await;
    assert_eq!(alice.get("a", "c").await, Ok(2));
    assert_eq!(alice.get("c", "").await, Err(DENIED.into()));
    assert_eq!(
        restarted.authenticate("mallory").await.unwrap_err().code(),
        Code::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_the_log_gets_users_and_roles_with_the_snapshot() {
    let mut cluster = Cluster::start_with(3, &format!("{FAST_BCRYPT}\nkeep_log_entries = 20")).await;
    let client = RawClient::connect(&cluster, 0);
    let lagging = RawClient::connect(&cluster, 2);
    // Member 2 will fall behind. Before that, it learns that mallory may use `a..z`.
    client.add_user("mallory").await;
    client.add_role("old").await;
    client.grant_permission("old", "a", "z").await;
    client.grant_role("mallory", "old").await;
    common::eventually("the lagging member knows mallory's role", async || {
        let request = lagging.request(pb::AuthUserGetRequest {
            name: "mallory".into(),
        });
        let response = lagging.auth().user_get(request).await;
        response.is_ok_and(|response| !response.into_inner().roles.is_empty())
    })
    .await;

    // While member 2 is down, auth is enabled and mallory loses her permission.
    cluster.members[2].kill();
    let snapshots_before = cluster.members[2].log().matches(SNAPSHOT_INSTALLED_LOG).count();
    // Wait until the two remaining members agree on a leader.
    common::eventually("the remaining members accept writes", async || {
        client.put("a").await.is_ok()
    })
    .await;
    client.enable_auth_for_root_and_alice().await;
    let root = client.signed_in_as("root").await;
    root.revoke_permission("old", "a", "z").await;

    // Write enough to truncate the log, so that the member needs a snapshot.
    let writes = (0..400).map(|_| root.put("filler"));
    for result in futures::future::join_all(writes).await {
        result.unwrap();
    }

    cluster.members[2].start();
    // The member's first response must already reflect the new state.
    common::eventually("the restarted member serves requests", async || {
        lagging.authenticate("alice").await.is_ok()
    })
    .await;
    let snapshots_after = cluster.members[2].log().matches(SNAPSHOT_INSTALLED_LOG).count();
    assert!(
        snapshots_after > snapshots_before,
        "the member must have installed a snapshot\n{}",
        cluster.members[2].log()
    );
    check_only_alice_has_access(&lagging).await;
}

/// Expects that alice may use `a..c`, of which only `a` exists, and that mallory has no permission left.
async fn check_only_alice_has_access(lagging: &RawClient) {
    let alice = lagging.signed_in_as("alice").await;
    assert_eq!(alice.get("a", "c").await, Ok(1));
    assert_eq!(alice.get("filler", "").await, Err(DENIED.into()));
    assert_eq!(alice.put("b").await, Ok(()));
    assert_eq!(alice.put("c").await, refused(Code::PermissionDenied, DENIED));
    assert_eq!(
        lagging.put("a").await.unwrap_err().message,
        "etcdserver: user name is empty"
    );
    let mallory = lagging.signed_in_as("mallory").await;
    assert_eq!(mallory.get("a", "").await, Err(DENIED.into()));
    assert_eq!(mallory.put("a").await, refused(Code::PermissionDenied, DENIED));
    let watch = next_response(&mut mallory.watch("a", "").await).await;
    assert!(watch.canceled && watch.cancel_reason == DENIED, "{watch:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_tokens_are_valid_on_every_member_until_auth_changes() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "a secret of the members").unwrap();
    let extra_config = format!(
        "{FAST_BCRYPT}\nauth_token = \"jwt,priv-key={},sign-method=HS256,ttl=10m\"",
        secret.display()
    );
    let cluster = Cluster::start_with(3, &extra_config).await;
    let clients = RawClient::connect_to_each(&cluster);
    clients[0].enable_auth_for_root_and_alice().await;
    let token = clients[0].authenticate("alice").await.unwrap();
    for client in &clients {
        assert_eq!(client.with_token(&token).put("a").await, Ok(()));
        assert_eq!(
            client.with_token(&token).put("c").await,
            refused(Code::PermissionDenied, DENIED)
        );
    }

    // Any auth change makes the signed tokens stale.
    let root = clients[1].signed_in_as("root").await;
    root.add_role("another").await;
    let old_revision_error = "etcdserver: revision of auth store is old";
    for client in &clients {
        // A lagging member rejects the write too, because the token is checked at the write's position in the
        // log.
        assert_eq!(
            client.with_token(&token).put("a").await,
            refused(Code::InvalidArgument, old_revision_error)
        );
        assert_eq!(
            client.with_token(&token).get("a", "").await,
            Err(old_revision_error.into())
        );
    }
    let list = root
        .auth()
        .user_list(root.request(pb::AuthUserListRequest {}))
        .await;
    assert_eq!(
        list.unwrap_err().message(),
        old_revision_error,
        "an administrator's token is stale too"
    );
    let fresh = clients[2].authenticate("alice").await.unwrap();
    assert_eq!(clients[0].with_token(&fresh).put("a").await, Ok(()));
}

/// Permissions change while clients work through members that have not applied the change yet. No request may
/// fail because of that.
#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_member_rejects_no_request_during_auth_changes() {
    let cluster = Cluster::start_with(3, FAST_BCRYPT).await;
    let clients = RawClient::connect_to_each(&cluster);
    clients[0].enable_auth_for_root_and_alice().await;
    // Signs in once, and returns a client with that token for each member.
    let sign_in_everywhere = async |name: &str| -> Vec<RawClient> {
        let token = clients[0].authenticate(name).await.unwrap();
        clients.iter().map(|client| client.with_token(&token)).collect()
    };
    let roots = sign_in_everywhere("root").await;
    let alices = sign_in_everywhere("alice").await;
    for round in 0..20 {
        // Alice works through every member while root adds a role.
        let work = alices.iter().map(async |alice| {
            for _ in 0..5 {
                assert_eq!(alice.put("a").await, Ok(()), "round {round}");
                assert_eq!(alice.get("a", "c").await, Ok(1), "round {round}");
            }
        });
        let name = format!("r{round}");
        tokio::join!(roots[0].add_role(&name), futures::future::join_all(work));
        // Send each change through a different member, without waiting in between.
        roots[1].grant_permission(&name, "x", "").await;
        roots[2].grant_role("alice", &name).await;
        for alice in &alices {
            assert_eq!(alice.put("a").await, Ok(()), "round {round}");
        }
    }
}

/// Generates a key pair with OpenSSL, as an operator would. Returns the paths of the private key (PKCS#8) and
/// the public key, or `None` if OpenSSL is not installed.
fn key_pair(dir: &Path, name: &str, genpkey_args: &[&str]) -> Option<(PathBuf, PathBuf)> {
    let private = dir.join(format!("{name}.key"));
    let public = dir.join(format!("{name}.pub"));
    let mut generate = Command::new("openssl");
    generate
        .arg("genpkey")
        .args(genpkey_args)
        .arg("-out")
        .arg(&private);
    let mut extract_public = Command::new("openssl");
    extract_public.args(["pkey", "-pubout", "-in"]).arg(&private);
    extract_public.arg("-out").arg(&public);
    for mut command in [generate, extract_public] {
        let out = command.output().ok()?;
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    }
    Some((private, public))
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_signed_with_keys_of_every_family() {
    let dir = tempfile::tempdir().unwrap();
    let families: [(&str, &[&str]); 3] = [
        (
            "RS256",
            &["-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"],
        ),
        (
            "ES256",
            &["-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256"],
        ),
        ("EdDSA", &["-algorithm", "ED25519"]),
    ];
    // The token of the previous family's cluster. The first round has only a malformed one.
    let mut foreign_token = "a.b.c".to_owned();
    for (method, genpkey_args) in families {
        let Some((private, public)) = key_pair(dir.path(), method, genpkey_args) else {
            println!("SKIPPED: openssl is not installed (apt install openssl)");
            return;
        };
        let extra_config = format!(
            "{FAST_BCRYPT}\nauth_token = \"jwt,pub-key={},priv-key={},sign-method={method},ttl=10m\"",
            public.display(),
            private.display()
        );
        let cluster = Cluster::start_with(1, &extra_config).await;
        let client = RawClient::connect(&cluster, 0);
        client.enable_auth_for_root_and_alice().await;
        let token = client.authenticate("alice").await.unwrap();
        assert_eq!(client.with_token(&token).put("a").await, Ok(()), "{method}");
        assert_eq!(
            client.with_token(&token).put("c").await,
            refused(Code::PermissionDenied, DENIED)
        );
        // Reject a token signed with another key, and a valid token with one character of its signature
        // changed.
        let (payload, signature) = token.rsplit_once('.').unwrap();
        let other_character = if signature.starts_with('A') { "B" } else { "A" };
        let tampered = format!("{payload}.{other_character}{}", &signature[1..]);
        for bad_token in [&foreign_token, &tampered] {
            assert_eq!(
                client.with_token(bad_token).put("a").await,
                refused(Code::Unauthenticated, INVALID_TOKEN),
                "{method}"
            );
        }
        foreign_token = token;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_a_certificate_needs_a_token_if_certificates_are_optional() {
    let strict = Cluster::start_with(1, FAST_BCRYPT).await;
    if !is_etcdctl_installed(&strict) {
        return;
    }
    assert!(
        !without_client_cert(&strict, None)
            .run(&["get", "a"])
            .status
            .success(),
        "TLS must require a client certificate"
    );

    // Without auth, a client without a certificate may connect but has no permissions.
    let lenient = Cluster::start_with(1, &format!("{FAST_BCRYPT}\nclient_cert_required = false")).await;
    without_client_cert(&lenient, None).fails(&["put", "a", "1"], DENIED);
    without_client_cert(&lenient, None).fails(&["get", "a"], DENIED);

    // With auth, it gets the permissions of the user that it signs in as.
    RawClient::connect(&lenient, 0)
        .enable_auth_for_root_and_alice()
        .await;
    without_client_cert(&lenient, None).fails(&["put", "a", "1"], "user name is empty");
    assert_eq!(
        without_client_cert(&lenient, Some("alice:alice")).ok(&["put", "a", "1"]),
        "OK\n"
    );
    without_client_cert(&lenient, Some("alice:alice")).fails(&["put", "z", "1"], DENIED);
    without_client_cert(&lenient, Some("alice:guessed")).fails(&["put", "a", "1"], "authentication failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_credentials_signs_in_and_renews_its_token() {
    let cluster = Cluster::start_with(3, "bcrypt_cost = 4\nauth_token_ttl_s = 1").await;
    let clients = RawClient::connect_to_each(&cluster);
    let config = ClientConfig::new(cluster.endpoints());
    let connect_user =
        |name: &str, password: &str| Client::connect_as(&config, None, name, password).unwrap();
    // While auth is disabled, the credentials are ignored.
    let early = connect_user("alice", "not-hers-yet");
    early.put("free", "1").await.unwrap();

    clients[0].enable_auth_for_root_and_alice().await;
    let alice = connect_user("alice", "alice");
    alice.put("a", "1").await.unwrap();
    let first_watched_revision = alice.put("a", "2").await.unwrap().revision;
    let mut watcher = alice.watch_with(WatchOptions::key("a").from_revision(first_watched_revision));
    let mut seen_events = 0;
    for round in 1..=3 {
        // Let the token expire. Its lifetime is one second.
        tokio::time::sleep(Duration::from_millis(2500)).await;
        alice.put("a", "3").await.unwrap();
        // The watch has the put of "2", and one more for each round.
        let expected_events = 1 + round;
        while seen_events < expected_events {
            let update = tokio::time::timeout(WAIT_TIMEOUT, watcher.next()).await.unwrap();
            if let WatchUpdate::Events { events, .. } = update.unwrap() {
                seen_events += events.len();
            }
        }
        assert_eq!(alice.get("a").await.unwrap().unwrap().value, "3");
    }

    // Errors other than an expired token reach the caller.
    let denied = alice.put("z", "1").await.unwrap_err();
    assert_eq!(denied, Error::PermissionDenied);
    let wrong_password = connect_user("alice", "guessed").put("a", "1").await.unwrap_err();
    assert!(
        wrong_password.to_string().contains("authentication failed"),
        "{wrong_password}"
    );
    let anonymous = Client::connect(&config, None)
        .unwrap()
        .put("a", "1")
        .await
        .unwrap_err();
    assert!(
        anonymous.to_string().contains("user name is empty"),
        "{anonymous}"
    );

    // The client also keeps working after an auth change.
    let root = clients[0].signed_in_as("root").await;
    root.add_user("bob").await;
    alice.put("a", "4").await.unwrap();
}
