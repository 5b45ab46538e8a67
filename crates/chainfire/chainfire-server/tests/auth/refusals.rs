//! Checks that every gRPC method authorizes its caller, both by certificate and by etcd user.
//!
//! A certificate carries an identity such as `service/flashdns`, and a fixed table says what each identity
//! may do. A call counts as *allowed* unless it fails with `PermissionDenied`, so any other error is fine.

use chainfire_client::wire::etcdserverpb::cluster_client::ClusterClient;
use chainfire_client::wire::etcdserverpb::lease_client::LeaseClient;
use chainfire_client::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use chainfire_client::wire::etcdserverpb::request_op::Request as Op;
use chainfire_client::wire::etcdserverpb::{self as pb, kv_client::KvClient};
use chainfire_member::peer::wire::{self as peer, peer_client::PeerClient};
use prost::Message as _;
use raft_host::PeerMessage;
use tonic::{Code, Status};

use super::{DENIED, FAST_BCRYPT, INVALID_TOKEN, RawClient, next_response, refused};
use crate::common::{Cluster, WAIT_TIMEOUT, eventually};

/// Awaits each call, and returns the names of those that were not denied.
macro_rules! allowed_calls {
    ($($name:literal => $call:expr,)*) => {{
        let mut names: Vec<&str> = Vec::new();
        $(if !is_denied(&$call.await) { names.push($name); })*
        names
    }};
}

fn is_denied<T>(result: &Result<T, Status>) -> bool {
    result
        .as_ref()
        .is_err_and(|status| status.code() == Code::PermissionDenied)
}

fn client_with_identity(cluster: &Cluster, identity: &str) -> RawClient {
    RawClient {
        channel: cluster.channel_as(identity, &cluster.members[0].client),
        token: None,
    }
}

/// Number of calls that `allowed_admin_calls` makes.
const ADMIN_CALL_COUNT: usize = 16;
/// Number of calls that `allowed_key_calls` makes.
const KEY_CALL_COUNT: usize = 11;
/// The calls of `allowed_key_calls` that only read.
const READ_CALLS: [&str; 5] = ["range", "range_stream", "txn compare", "txn range", "watch"];
const NO_CALLS: [&str; 0] = [];
/// Number of calls that `the_peer_port_serves_only_members_of_this_cluster` makes with each identity.
const PEER_CALL_COUNT: usize = 8;
const UNKNOWN_MEMBER_ID: u64 = 1;

/// Makes the cluster administration calls, and returns the names of those that were allowed. The calls name
/// members, revisions and roles that do not exist, so even an allowed call changes nothing.
async fn allowed_admin_calls(caller: &RawClient) -> Vec<&'static str> {
    let mut kv = KvClient::new(caller.channel.clone());
    let mut cluster = ClusterClient::new(caller.channel.clone());
    let mut maintenance = MaintenanceClient::new(caller.channel.clone());
    let mut auth = caller.auth();
    let alarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        alarm: pb::AlarmType::Nospace.into(),
        ..Default::default()
    };
    let update = pb::MemberUpdateRequest {
        id: UNKNOWN_MEMBER_ID,
        peer_ur_ls: vec!["https://127.0.0.1:1".into()],
    };
    allowed_calls! {
        "compact" => kv.compact(caller.request(pb::CompactionRequest { revision: i64::MAX, physical: false })),
        "member_remove" => cluster.member_remove(caller.request(pb::MemberRemoveRequest { id: UNKNOWN_MEMBER_ID })),
        "member_update" => cluster.member_update(caller.request(update)),
        "member_promote" => cluster.member_promote(caller.request(pb::MemberPromoteRequest { id: UNKNOWN_MEMBER_ID })),
        "alarm" => maintenance.alarm(caller.request(alarm)),
        "defragment" => maintenance.defragment(caller.request(pb::DefragmentRequest {})),
        "hash" => maintenance.hash(caller.request(pb::HashRequest {})),
        "hash_kv" => maintenance.hash_kv(caller.request(pb::HashKvRequest::default())),
        "snapshot" => maintenance.snapshot(caller.request(pb::SnapshotRequest {})),
        "move_leader" => maintenance.move_leader(caller.request(pb::MoveLeaderRequest::default())),
        "downgrade" => maintenance.downgrade(caller.request(pb::DowngradeRequest::default())),
        "user_list" => auth.user_list(caller.request(pb::AuthUserListRequest {})),
        "user_get" => auth.user_get(caller.request(pb::AuthUserGetRequest { name: "root".into() })),
        "role_list" => auth.role_list(caller.request(pb::AuthRoleListRequest {})),
        "role_get" => auth.role_get(caller.request(pb::AuthRoleGetRequest { role: "root".into() })),
        "role_delete" => auth.role_delete(caller.request(pb::AuthRoleDeleteRequest { role: "ghost".into() })),
    }
}

/// Reads and writes `key` with every kind of call, and returns the names of those that were allowed.
async fn allowed_key_calls(caller: &RawClient, key: &'static str) -> Vec<&'static str> {
    let mut kv = KvClient::new(caller.channel.clone());
    let get = pb::RangeRequest {
        key: key.into(),
        ..Default::default()
    };
    let put = pb::PutRequest {
        key: key.into(),
        ..Default::default()
    };
    let delete = pb::DeleteRangeRequest {
        key: key.into(),
        ..Default::default()
    };
    let ops = |op: Op| vec![pb::RequestOp { request: Some(op) }];
    let on_success = |op| pb::TxnRequest {
        success: ops(op),
        ..Default::default()
    };
    let on_failure = |op| pb::TxnRequest {
        failure: ops(op),
        ..Default::default()
    };
    let compare = pb::TxnRequest {
        compare: vec![pb::Compare {
            key: key.into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let nested = on_success(Op::RequestTxn(on_success(Op::RequestPut(put.clone()))));
    let mut names = allowed_calls! {
        "range" => kv.range(caller.request(get.clone())),
        "range_stream" => kv.range_stream(caller.request(get.clone())),
        "txn compare" => kv.txn(caller.request(compare)),
        "txn range" => kv.txn(caller.request(on_success(Op::RequestRange(get.clone())))),
        "put" => kv.put(caller.request(put.clone())),
        "delete" => kv.delete_range(caller.request(delete.clone())),
        "txn put" => kv.txn(caller.request(on_success(Op::RequestPut(put.clone())))),
        "txn else put" => kv.txn(caller.request(on_failure(Op::RequestPut(put.clone())))),
        "txn delete" => kv.txn(caller.request(on_success(Op::RequestDeleteRange(delete.clone())))),
        "nested txn" => kv.txn(caller.request(nested)),
    };
    // A watch is denied in its first response, not with a status.
    let no_range_end = "";
    let mut watch = caller.watch(key, no_range_end).await;
    let first_response = next_response(&mut watch).await;
    if first_response.cancel_reason != DENIED {
        names.push("watch");
    }
    names
}

/// Makes the lease calls on a lease that `owner` has attached to `key`, and returns the names of those that
/// were allowed.
async fn allowed_lease_calls(caller: &RawClient, owner: &RawClient, key: &'static str) -> Vec<&'static str> {
    let grant = owner.request(pb::LeaseGrantRequest { ttl: 600, id: 0 });
    let id = LeaseClient::new(owner.channel.clone())
        .lease_grant(grant)
        .await
        .unwrap()
        .into_inner()
        .id;
    let put = owner.request(pb::PutRequest {
        key: key.into(),
        lease: id,
        ..Default::default()
    });
    KvClient::new(owner.channel.clone()).put(put).await.unwrap();

    let mut leases = LeaseClient::new(caller.channel.clone());
    let keep_alive = async {
        let requests = caller.request(tokio_stream::iter([pb::LeaseKeepAliveRequest { id }]));
        let mut leases = LeaseClient::new(caller.channel.clone());
        let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
        responses.message().await
    };
    allowed_calls! {
        "keys" => leases.lease_time_to_live(caller.request(pb::LeaseTimeToLiveRequest { id, keys: true })),
        "list" => leases.lease_leases(caller.request(pb::LeaseLeasesRequest {})),
        "keep_alive" => keep_alive,
        "revoke" => leases.lease_revoke(caller.request(pb::LeaseRevokeRequest { id })),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_checks_the_certificate_and_the_user() {
    let cluster = Cluster::start_with(1, FAST_BCRYPT).await;
    let operator = client_with_identity(&cluster, "operator/root");
    let flashdns = client_with_identity(&cluster, "service/flashdns");
    let kindling = client_with_identity(&cluster, "service/kindling");
    let node = client_with_identity(&cluster, "node/n1");

    // While auth is disabled, only the certificate counts. Operators administer the cluster. Kindling, the
    // service that adds machines, may only change members.
    assert_eq!(allowed_admin_calls(&operator).await.len(), ADMIN_CALL_COUNT);
    assert_eq!(allowed_admin_calls(&flashdns).await, NO_CALLS);
    assert_eq!(allowed_admin_calls(&node).await, NO_CALLS);
    assert_eq!(
        allowed_admin_calls(&kindling).await,
        ["member_remove", "member_update", "member_promote"]
    );

    // A service has full access to its own keys, and may read another service's public keys.
    assert_eq!(
        allowed_key_calls(&flashdns, "/flashdns/v1/x").await.len(),
        KEY_CALL_COUNT
    );
    assert_eq!(
        allowed_key_calls(&flashdns, "/aegis/v1/public/x").await,
        READ_CALLS
    );
    assert_eq!(allowed_key_calls(&flashdns, "/aegis/v1/secret/x").await, NO_CALLS);

    // A node, which is a machine that runs VMs, has access only to its own session key.
    assert_eq!(
        allowed_key_calls(&node, "/plasmavmc/v1/sessions/n1").await.len(),
        KEY_CALL_COUNT
    );
    assert_eq!(
        allowed_key_calls(&node, "/plasmavmc/v1/sessions/n2").await,
        NO_CALLS
    );

    enable_auth_and_check_users(&cluster, &operator, &flashdns).await;
}

/// With auth enabled, `alice` may use the keys `a..c`, and `root` has the root role.
async fn enable_auth_and_check_users(cluster: &Cluster, operator: &RawClient, flashdns: &RawClient) {
    let anonymous = RawClient::connect(cluster, 0);
    anonymous.enable_auth_for_root_and_alice().await;
    let alice = anonymous.signed_in_as("alice").await;
    let root = anonymous.signed_in_as("root").await;
    assert_eq!(allowed_admin_calls(&root).await.len(), ADMIN_CALL_COUNT);
    assert_eq!(allowed_admin_calls(&alice).await, NO_CALLS);
    assert_eq!(allowed_key_calls(&alice, "a").await.len(), KEY_CALL_COUNT);
    assert_eq!(allowed_key_calls(&alice, "z").await, NO_CALLS);

    // Access to a lease follows from access to its keys. Alice may use `a`, but not `z`.
    assert_eq!(
        allowed_lease_calls(&alice, &root, "a").await,
        ["keys", "list", "keep_alive", "revoke"]
    );
    assert_eq!(allowed_lease_calls(&alice, &root, "z").await, NO_CALLS);

    // A service can neither see nor delete another service's secret key through its lease.
    let allowed_for_service = allowed_lease_calls(flashdns, operator, "/aegis/v1/secret/x").await;
    assert!(
        !allowed_for_service.contains(&"keys") && !allowed_for_service.contains(&"revoke"),
        "{allowed_for_service:?}"
    );

    // Changing a password invalidates the tokens that were issued for it.
    let change = pb::AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "new".into(),
        ..Default::default()
    };
    root.auth()
        .user_change_password(root.request(change))
        .await
        .unwrap();
    assert_eq!(alice.put("a").await.unwrap_err().code, Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_peer_port_serves_only_members_of_this_cluster() {
    let cluster = Cluster::start(1).await;
    let connect = |identity| PeerClient::new(cluster.channel_as(identity, &cluster.members[0].peer));
    // Only `service/chainfire`, the identity of the members, may make the calls.
    for (identity, allowed_count) in [("operator/root", 0), ("service/chainfire", PEER_CALL_COUNT)] {
        let mut client = connect(identity);
        let mut join_client = client.clone();
        let join = async {
            let result = join_client.join(peer::JoinRequest::default()).await;
            result.map_err(keep_only_identity_error)
        };
        let names = allowed_calls! {
            "deliver" => client.deliver(tokio_stream::empty()),
            "renew_leases" => client.renew_leases(peer::RenewLeasesRequest::default()),
            "renew_lease" => client.renew_lease(peer::RenewLeaseRequest::default()),
            "lease_remaining" => client.lease_remaining(peer::LeaseRemainingRequest::default()),
            "hello" => client.hello(peer::HelloRequest::default()),
            "join" => join,
            "change_members" => client.change_members(peer::ChangeMembersRequest::default()),
            "state_hash" => client.state_hash(peer::StateHashRequest::default()),
        };
        assert_eq!(names.len(), allowed_count, "{identity}: {names:?}");
    }

    // Members send each other Raft messages in frames, and each frame identifies its sender. The test has no
    // second member, so it poses as the member itself, whose `hello` response gives that identification.
    let mut member = connect("service/chainfire");
    let hello = member.hello(peer::HelloRequest::default()).await.unwrap();
    let sender_info = hello.into_inner().sender.unwrap();
    wait_until_another_disk_is_refused(&mut member, &sender_info).await;

    check_frames_need_a_matching_sender(&mut member, &sender_info).await;
}

/// Returns an id that differs from `id`.
fn other_id(id: u64) -> u64 {
    id ^ 1
}

/// Builds a frame from `sender` that holds one empty Raft message, written by the member `author`.
fn frame(sender: peer::Sender, author: u64) -> peer::Frame {
    let message = PeerMessage {
        from: author,
        ..Default::default()
    };
    peer::Frame {
        messages: vec![message.encode_to_vec().into()],
        sender: Some(sender),
    }
}

/// The disk id is a random number that identifies a member's Raft log, so another id means that the member
/// has lost its log. This retries, because the cluster records the id only shortly after the member starts.
async fn wait_until_another_disk_is_refused(
    member: &mut PeerClient<tonic::transport::Channel>,
    sender_info: &peer::Sender,
) {
    let with_other_disk = peer::Sender {
        disk: other_id(sender_info.disk),
        ..sender_info.clone()
    };
    let wrong_disk_frame = frame(with_other_disk, sender_info.member);
    eventually("another disk is refused", async || {
        let frames = tokio_stream::iter([wrong_disk_frame.clone()]);
        member.deliver(frames).await.is_err()
    })
    .await;
}

async fn check_frames_need_a_matching_sender(
    member: &mut PeerClient<tonic::transport::Channel>,
    sender_info: &peer::Sender,
) {
    let own_id = sender_info.member;
    let unknown_id = other_id(own_id);
    let in_other_cluster = peer::Sender {
        cluster: other_id(sender_info.cluster),
        ..sender_info.clone()
    };
    let unknown_sender = peer::Sender {
        member: unknown_id,
        ..Default::default()
    };
    let accepted = true;
    let rejected = false;
    for (case, sent_frame, is_accepted) in [
        ("itself", frame(sender_info.clone(), own_id), accepted),
        ("another cluster", frame(in_other_cluster, own_id), rejected),
        (
            "another member's message",
            frame(sender_info.clone(), unknown_id),
            rejected,
        ),
        ("an unknown member", frame(unknown_sender, unknown_id), rejected),
    ] {
        let result = member.deliver(tokio_stream::iter([sent_frame])).await;
        assert_eq!(result.is_ok(), is_accepted, "{case}: {result:?}");
    }
}

/// An empty join request is denied even if the caller's identity is accepted. This test is only about the
/// identity, so every error but the identity's rejection is replaced by one that does not count as a denial.
fn keep_only_identity_error(status: Status) -> Status {
    if status.message().contains("only cluster members") {
        status
    } else {
        Status::unknown("")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_peer_port_refuses_a_member_once_it_is_removed() {
    let cluster = Cluster::start(1).await;
    let mut members = ClusterClient::new(client_with_identity(&cluster, "operator/root").channel);
    let learner = pb::MemberAddRequest {
        peer_ur_ls: vec![format!("https://127.0.0.1:{}", test_env::reserve_port().unwrap())],
        is_learner: true,
    };
    // Retry, because a new cluster refuses membership changes until it has recorded which features all of its
    // members support.
    let add = async || members.member_add(learner.clone()).await;
    let added = test_env::wait::until_async("the learner is added", WAIT_TIMEOUT, add).await;
    let added = added.into_inner();
    let id = added.member.unwrap().id;

    // The new member's frames are accepted until it is removed.
    let sender = peer::Sender {
        cluster: added.header.unwrap().cluster_id,
        member: id,
        ..Default::default()
    };
    let learner_frame = frame(sender, id);
    let mut peer_client = PeerClient::new(cluster.channel_as("service/chainfire", &cluster.members[0].peer));
    peer_client
        .deliver(tokio_stream::iter([learner_frame.clone()]))
        .await
        .unwrap();

    members
        .member_remove(pb::MemberRemoveRequest { id })
        .await
        .unwrap();
    let refusal = peer_client
        .deliver(tokio_stream::iter([learner_frame]))
        .await
        .unwrap_err();
    assert_eq!(refusal.message(), "this member was removed from the cluster");
}

/// Two clusters that share a signing secret simulate one cluster before and after a restore.
#[tokio::test(flavor = "multi_thread")]
async fn a_signed_token_of_a_future_revision_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("secret");
    std::fs::write(&secret, "a secret of the members").unwrap();
    let settings = format!(
        "{FAST_BCRYPT}\nauth_token = \"jwt,priv-key={},sign-method=HS256,ttl=10m\"",
        secret.display()
    );
    let clusters = [
        Cluster::start_with(1, &settings).await,
        Cluster::start_with(1, &settings).await,
    ];
    let [original, restored] = clusters.each_ref().map(|cluster| RawClient::connect(cluster, 0));
    original.enable_auth_for_root_and_alice().await;
    restored.enable_auth_for_root_and_alice().await;
    let current_token = original.authenticate("alice").await.unwrap();
    assert_eq!(restored.with_token(&current_token).put("a").await, Ok(()));

    // An auth change raises the auth revision of `original` only, and new tokens carry that revision.
    let root = original.signed_in_as("root").await;
    root.add_role("another").await;
    let future_token = original.authenticate("alice").await.unwrap();
    assert_eq!(
        restored.with_token(&future_token).put("a").await,
        refused(Code::Unauthenticated, INVALID_TOKEN)
    );
}
