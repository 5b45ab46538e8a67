//! Membership changes with real processes under write load: adding learners, promoting, moving, replacing and
//! removing members, and disk loss.
//!
//! A member *publishes* its attributes, which are its name and client URLs, through the log shortly after it
//! starts. Members are identified by their index in the fixture, and member N is named `mN`. `via` is the
//! member that a request is sent to. A *spare* has a directory and ports, but is not in the cluster yet.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::common;
use crate::common::{Cluster, WAIT_TIMEOUT, disk::FAULT_FILE_NAME, eventually};
use chainfire_client::{
    Client, ClientConfig, Error, Op, Txn,
    wire::etcdserverpb::{self as pb, cluster_client::ClusterClient, maintenance_client::MaintenanceClient},
};
use hearth_service::tasks::{Kind, Tasks};
use test_env::wait;
use tokio::time::{Instant, sleep};
use tonic::{Status, transport::Channel};

/// The error with which a member exits if it has lost the log that the cluster knows it by.
const LOST_DISK_MESSAGE: &str = "is not the one that the cluster knows";
/// The size of the pseudo-random part of each value that `write_large_values` writes.
const LARGE_VALUE_BYTES: usize = 16 << 10;
/// The number of large values that make up one MiB.
const VALUES_PER_MIB: usize = 64;
const NO_EXTRA_CONFIG: &str = "";

/// A client for one member's Cluster service, used in the same way as by etcdctl.
struct Admin(ClusterClient<Channel>);

type Members = Vec<pb::Member>;

impl Admin {
    async fn connect(cluster: &Cluster, member: usize) -> Admin {
        let url = format!("http://{}", cluster.members[member].client);
        let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
        Admin(ClusterClient::new(channel))
    }

    async fn add_voter(&mut self, peer: &str) -> Result<(u64, Members), Status> {
        self.add(peer, false).await
    }

    async fn add_learner(&mut self, peer: &str) -> Result<(u64, Members), Status> {
        self.add(peer, true).await
    }

    /// Returns the new member's id and the member list.
    async fn add(&mut self, peer: &str, learner: bool) -> Result<(u64, Members), Status> {
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![peer.to_owned()],
            is_learner: learner,
        };
        let reply = self.0.member_add(request).await?.into_inner();
        Ok((reply.member.unwrap().id, reply.members))
    }

    async fn remove(&mut self, id: u64) -> Result<Members, Status> {
        let request = pb::MemberRemoveRequest { id };
        Ok(self.0.member_remove(request).await?.into_inner().members)
    }

    async fn promote(&mut self, id: u64) -> Result<Members, Status> {
        let request = pb::MemberPromoteRequest { id };
        Ok(self.0.member_promote(request).await?.into_inner().members)
    }

    async fn update(&mut self, id: u64, peer: &str) -> Result<Members, Status> {
        let request = pb::MemberUpdateRequest {
            id,
            peer_ur_ls: vec![peer.to_owned()],
        };
        Ok(self.0.member_update(request).await?.into_inner().members)
    }

    async fn list(&mut self) -> Result<Members, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        Ok(self.0.member_list(request).await?.into_inner().members)
    }
}

fn peer_url(cluster: &Cluster, member: usize) -> String {
    format!("https://{}", cluster.members[member].peer)
}

/// Deletes the data directory of a stopped member.
fn wipe_disk(member: &common::Member) {
    std::fs::remove_dir_all(member.dir.join("data")).unwrap();
}

#[track_caller]
fn assert_start_fails(member: &common::Member, expected_message: &str) {
    let (code, log) = member.run_to_exit();
    assert_ne!(code, Some(0), "{log}");
    assert!(log.contains(expected_message), "{log}");
}

fn error_message<T: std::fmt::Debug>(outcome: Result<T, Status>) -> String {
    outcome.unwrap_err().message().to_owned()
}

/// Waits until all members have published their attributes, and returns their ids by name. The member list is
/// read from member `via`.
async fn wait_until_published(cluster: &Cluster, via: usize) -> BTreeMap<String, u64> {
    let mut admin = Admin::connect(cluster, via).await;
    let mut ids = BTreeMap::new();
    eventually("all members are published", async || {
        let members = admin.list().await.unwrap_or_default();
        ids = members
            .iter()
            .map(|member| (member.name.clone(), member.id))
            .collect();
        let are_all_named = !members.is_empty() && members.iter().all(|member| !member.name.is_empty());
        let mut running = cluster.members.iter().filter(|member| member.is_started());
        are_all_named && running.all(has_published)
    })
    .await;
    ids
}

/// Whether the member has stored its identity and logged that it has published. The member list alone does
/// not tell, because an initial member is listed with its name before it has published.
fn has_published(member: &common::Member) -> bool {
    member.dir.join("data/member").exists() && member.log().contains("published this member's attributes")
}

/// Promotes a learner as soon as it is ready.
async fn promote(cluster: &Cluster, via: usize, id: u64) {
    let mut admin = Admin::connect(cluster, via).await;
    wait::until_async("the learner is promoted", WAIT_TIMEOUT, async || {
        let promoted = admin.promote(id).await;
        if let Err(error) = &promoted {
            // The only acceptable error is that the learner has not caught up yet.
            let is_early = error.message().contains("in sync with leader");
            assert!(is_early, "{error}\n{}", cluster.logs());
        }
        promoted.map_err(|error| format!("{error}\n{}", cluster.logs()))
    })
    .await;
}

/// Adds a member as a learner, starts it, and promotes it to a voter.
async fn join_and_promote(cluster: &mut Cluster, member: usize, via: usize) -> u64 {
    let mut admin = Admin::connect(cluster, via).await;
    // The request is refused until the member that was added before has contacted the leader.
    let (id, _) = wait::until_async("the member is added", WAIT_TIMEOUT, async || {
        let added = admin.add_learner(&peer_url(cluster, member)).await;
        added.map_err(|error| format!("{error}\n{}", cluster.logs()))
    })
    .await;
    cluster.configure_joining(member, NO_EXTRA_CONFIG);
    cluster.members[member].start();
    promote(cluster, via, id).await;
    id
}

/// Background load that writes consecutively numbered keys until it is stopped.
struct Appender {
    tasks: Tasks,
    acknowledged: Arc<AtomicU64>,
}

impl Appender {
    fn start(endpoints: Vec<String>) -> Appender {
        let tasks = Tasks::new();
        let acknowledged = Arc::new(AtomicU64::new(0));
        let client = Client::connect(&ClientConfig::new(endpoints), None)
            .unwrap()
            .with_deadline(Duration::from_secs(3));
        let stop = tasks.clone();
        let next_index = acknowledged.clone();
        tasks.spawn("appender", Kind::Background, async move {
            while !stop.is_stopping() {
                let n = next_index.load(Ordering::SeqCst);
                // After an error the outcome is unknown, so the same put is retried.
                match client.put(format!("load/{n:06}"), n.to_string()).await {
                    Ok(_) => {
                        next_index.fetch_add(1, Ordering::SeqCst);
                    }
                    Err(_) => sleep(Duration::from_millis(20)).await,
                }
                common::pace().await;
            }
            Ok(())
        });
        Appender { tasks, acknowledged }
    }

    fn count(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    async fn wait_for_progress(&self) {
        let before = self.count();
        eventually("writes are acknowledged", async || self.count() >= before + 10).await;
    }

    /// Stops writing, and checks that each of `members` has every acknowledged write.
    async fn stop_and_verify(self, cluster: &Cluster, members: &[usize]) {
        self.wait_for_progress().await;
        self.tasks.stop("end of test");
        assert!(self.tasks.finished(WAIT_TIMEOUT).await);
        for member in members {
            let member_client = cluster.client_of(*member, "operator/root");
            let stored = member_client.list("load/").await.unwrap().kvs;
            // There may be one more, from a last put whose outcome was unknown.
            let acknowledged_count = self.count();
            assert!(
                stored.len() as u64 >= acknowledged_count,
                "{} of {acknowledged_count} on member {member}",
                stored.len()
            );
            for (n, kv) in stored.iter().enumerate() {
                assert_eq!(kv.key_text(), format!("load/{n:06}"), "member {member}");
                assert_eq!(
                    String::from_utf8_lossy(&kv.value),
                    n.to_string(),
                    "member {member}"
                );
            }
        }
        println!("{} appends acknowledged", self.count());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_to_five_under_load() {
    let mut cluster = Cluster::start(1).await;
    for _ in 0..4 {
        cluster.add_spare();
    }
    wait_until_published(&cluster, 0).await;
    let appender = Appender::start(cluster.endpoints());
    appender.wait_for_progress().await;
    let mut admin = Admin::connect(&cluster, 0).await;

    // Member 1 joins step by step, with checks at each step.
    let id = add_unstarted_learner(&cluster, &mut admin).await;

    cluster.configure_joining(1, NO_EXTRA_CONFIG);
    cluster.members[1].start();
    let root = cluster.client("operator/root");
    let member_client = cluster.client_of(1, "operator/root");
    check_learner_refuses_requests(&member_client).await;
    promote(&cluster, 0, id).await;
    assert_eq!(
        error_message(admin.promote(id).await),
        "etcdserver: can only promote a learner member"
    );
    cluster.ready().await;

    for member in 2..5 {
        // Any member accepts the request, not only the leader.
        join_and_promote(&mut cluster, member, member - 1).await;
        appender.wait_for_progress().await;
    }
    let ids = wait_until_published(&cluster, 4).await;
    assert_eq!(ids.keys().collect::<Vec<_>>(), ["m0", "m1", "m2", "m3", "m4"]);
    cluster.ready().await;
    appender.stop_and_verify(&cluster, &[0, 1, 2, 3, 4]).await;
    assert_eq!(root.member_list().await.unwrap().len(), 5);

    // A cluster of five tolerates the loss of two members.
    cluster.members[0].kill();
    cluster.members[1].kill();
    let survivor_client = cluster.client_of(4, "operator/root");
    eventually("three of five members accept writes", async || {
        survivor_client.put("after", "x").await.is_ok()
    })
    .await;
}

/// Adds member 1 as a learner, and checks the requests that must be refused before it starts. Returns its id.
async fn add_unstarted_learner(cluster: &Cluster, admin: &mut Admin) -> u64 {
    let (id, members) = admin.add_learner(&peer_url(cluster, 1)).await.unwrap();
    let added = members.iter().find(|member| member.id == id).unwrap();
    assert!(added.is_learner);
    assert!(added.name.is_empty());
    assert!(added.client_ur_ls.is_empty());
    assert_eq!(added.peer_ur_ls, [peer_url(cluster, 1)]);
    let second_learner = admin.add_learner(&peer_url(cluster, 2)).await;
    assert_eq!(
        error_message(second_learner),
        "etcdserver: too many learner members in cluster"
    );
    let not_ready = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(error_message(admin.promote(id).await), not_ready);
    id
}

/// A running learner serves neither writes nor linearizable reads.
async fn check_learner_refuses_requests(member_client: &Client) {
    eventually("the learner responds", async || {
        // The client has only the learner as its endpoint. Wait until the learner has applied some of the
        // log.
        let statuses = member_client.status().await;
        let (_endpoint, status) = &statuses[0];
        status.as_ref().is_ok_and(|status| status.raft_applied_index > 1)
    })
    .await;
    let is_learner_error =
        |error: &Error| format!("{error:?}").contains("etcdserver: rpc not supported for learner");
    let error = member_client.put("x", "y").await.unwrap_err();
    assert!(is_learner_error(&error), "{error:?}");
    let error = member_client.get("x").await.unwrap_err();
    assert!(is_learner_error(&error), "a linearizable read: {error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_is_replaced_in_turn_under_load() {
    let mut cluster = Cluster::start(3).await;
    for _ in 0..3 {
        cluster.add_spare();
    }
    let ids = wait_until_published(&cluster, 0).await;
    let appender = Appender::start(cluster.endpoints());
    for old in 0..3 {
        let new = old + 3;
        let new_id = join_and_promote(&mut cluster, new, old).await;
        assert!(!ids.values().any(|id| *id == new_id));

        // Each member is asked to remove itself. If it is the leader, it transfers leadership first.
        let old_id = ids[&format!("m{old}")];
        let mut admin = Admin::connect(&cluster, old).await;
        let members = wait::until_async("the member is removed", WAIT_TIMEOUT, async || {
            let removed = admin.remove(old_id).await;
            removed.map_err(|error| format!("{error}\n{}", cluster.logs()))
        })
        .await;
        assert!(members.iter().all(|member| member.id != old_id));

        // The removed member exits, and refuses to start again.
        let log = cluster.members[old].wait_for_exit().await;
        assert!(log.contains("was removed from the cluster"), "{log}");
        assert_start_fails(&cluster.members[old], "was removed from the cluster");
        let second_removal = Admin::connect(&cluster, new).await.remove(old_id).await;
        assert_eq!(error_message(second_removal), "etcdserver: member not found");
        appender.wait_for_progress().await;
    }
    appender.stop_and_verify(&cluster, &[3, 4, 5]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_its_disk_exits_and_rejoins_with_a_new_id() {
    let mut cluster = Cluster::start(3).await;
    let ids = wait_until_published(&cluster, 0).await;
    let root = cluster.client("operator/root");
    root.put("k", "1").await.unwrap();
    let lost = (cluster.leader().await + 1) % 3;
    let via = (lost + 1) % 3;

    // Without its log, the member could break its earlier votes and acknowledgements, so it must not start.
    cluster.members[lost].kill();
    wipe_disk(&cluster.members[lost]);
    assert_start_fails(&cluster.members[lost], LOST_DISK_MESSAGE);
    eventually("the cluster accepts writes", async || {
        root.put("k", "2").await.is_ok()
    })
    .await;

    // Once it is removed, the member can join again with a new id.
    let mut admin = Admin::connect(&cluster, via).await;
    let old_id = ids[&cluster.members[lost].name];
    eventually("the dead member is removed", async || {
        admin.remove(old_id).await.is_ok()
    })
    .await;
    // The failed start has created a new data directory.
    wipe_disk(&cluster.members[lost]);
    let new_id = join_and_promote(&mut cluster, lost, via).await;
    assert_ne!(new_id, old_id);
    cluster.ready().await;
    let member_client = cluster.client_of(lost, "operator/root");
    assert_eq!(member_client.get("k").await.unwrap().unwrap().value, "2");

    // Wipe the disk again. This time the member is one that joined, rather than an initial member.
    wait_until_published(&cluster, via).await;
    cluster.members[lost].kill();
    wipe_disk(&cluster.members[lost]);
    assert_start_fails(&cluster.members[lost], LOST_DISK_MESSAGE);
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_membership_changes_are_refused_and_peer_url_can_change() {
    // The cluster is configured with the digest of a token, which joining members must present.
    let token = "5f2d0a6c9b1e4478";
    let digest = sha256_of(token).unwrap();
    let mut cluster = Cluster::start_with(3, &format!("join_token_sha256 = \"{digest}\"")).await;
    let spare = cluster.add_spare();
    let ids = wait_until_published(&cluster, 0).await;
    let mut admin = Admin::connect(&cluster, 0).await;

    check_invalid_changes(&cluster, &mut admin, &ids).await;

    let token_file = cluster.members[spare].dir.join("token");
    join_with_token_and_leave(&mut cluster, &mut admin, spare, token, &token_file).await;

    // The cluster has its three initial members again. m1 is now moved, removed and added again.
    let root = cluster.client("operator/root");
    move_m1_to_another_port(&mut cluster, &mut admin, &ids).await;
    kill_and_remove_m1(&mut cluster, &mut admin, &root, &ids).await;
    add_m1_again(&mut cluster, &mut admin, &ids, &token_file).await;
}

/// Invalid requests get etcd's errors.
async fn check_invalid_changes(cluster: &Cluster, admin: &mut Admin, ids: &BTreeMap<String, u64>) {
    let invalid_url = "etcdserver: given member URLs are invalid";
    assert_eq!(error_message(admin.add_voter("nonsense").await), invalid_url);
    assert_eq!(
        error_message(admin.update(ids["m1"], "https://a/b:1").await),
        invalid_url
    );
    let duplicate_url = "etcdserver: Peer URLs already exists";
    assert_eq!(
        error_message(admin.add_voter(&peer_url(cluster, 1)).await),
        duplicate_url
    );
    assert_eq!(
        error_message(admin.update(ids["m1"], &peer_url(cluster, 2)).await),
        duplicate_url
    );
    let unknown_id = 1;
    let not_found = "etcdserver: member not found";
    assert_eq!(error_message(admin.remove(unknown_id).await), not_found);
    assert_eq!(error_message(admin.promote(unknown_id).await), not_found);
    assert_eq!(
        error_message(admin.update(unknown_id, "https://a:1").await),
        not_found
    );
    let not_learner = "etcdserver: can only promote a learner member";
    assert_eq!(error_message(admin.promote(ids["m2"]).await), not_learner);
}

/// The spare can join only after it has the token and has been added to the cluster. Afterwards it is removed
/// again. Leaves the token in `token_file`.
async fn join_with_token_and_leave(
    cluster: &mut Cluster,
    admin: &mut Admin,
    spare: usize,
    token: &str,
    token_file: &Path,
) {
    cluster.configure_joining(spare, NO_EXTRA_CONFIG);
    assert_start_fails(&cluster.members[spare], "join token");

    std::fs::write(token_file, format!("{token}\n")).unwrap();
    cluster.configure_joining(spare, &format!("join_token_file = \"{}\"", token_file.display()));
    // The spare has not been added yet. The error tells the operator which command to run.
    assert_start_fails(&cluster.members[spare], "member add m3");

    let (id, _) = admin.add_learner(&peer_url(cluster, spare)).await.unwrap();
    cluster.members[spare].start();
    promote(cluster, 0, id).await;
    cluster.ready().await;
    admin.remove(id).await.unwrap();
    cluster.members[spare].wait_for_exit().await;
}

/// Changes m1's peer URL, first in the cluster and then in m1's configuration, and restarts m1.
async fn move_m1_to_another_port(cluster: &mut Cluster, admin: &mut Admin, ids: &BTreeMap<String, u64>) {
    let old_peer = cluster.members[1].peer.clone();
    cluster.members[1].peer = format!("127.0.0.1:{}", common::free_ports(1)[0]);
    let members = admin.update(ids["m1"], &peer_url(cluster, 1)).await.unwrap();
    assert!(
        members
            .iter()
            .any(|member| member.peer_ur_ls == [peer_url(cluster, 1)])
    );
    cluster.members[1].kill();
    let conf = cluster.members[1].dir.join("conf.toml");
    let text = std::fs::read_to_string(&conf).unwrap();
    std::fs::write(&conf, text.replace(&old_peer, &cluster.members[1].peer)).unwrap();
    cluster.members[1].start();
    cluster.ready().await;
}

/// While a member is down, changes that would need it for a quorum are refused, but it can be removed.
async fn kill_and_remove_m1(
    cluster: &mut Cluster,
    admin: &mut Admin,
    root: &Client,
    ids: &BTreeMap<String, u64>,
) {
    cluster.members[1].kill();
    // Wait until the failure is detected, because an addition would succeed before that.
    sleep(Duration::from_secs(4)).await;
    let unhealthy = "etcdserver: unhealthy cluster";
    eventually("the failure is detected", async || {
        admin
            .add_voter("https://127.0.0.1:1")
            .await
            .is_err_and(|error| error.message() == unhealthy)
    })
    .await;
    assert_eq!(error_message(admin.remove(ids["m2"]).await), unhealthy);
    root.put("k", "1").await.unwrap();
    admin.remove(ids["m1"]).await.unwrap();
    root.put("k", "2").await.unwrap();
    // The member was down when it was removed, so it learns of its removal from the others.
    assert_start_fails(&cluster.members[1], "was removed from the cluster");
}

/// A member can be removed and added again within one term. It gets a new id.
async fn add_m1_again(
    cluster: &mut Cluster,
    admin: &mut Admin,
    ids: &BTreeMap<String, u64>,
    token_file: &Path,
) {
    wipe_disk(&cluster.members[1]);
    cluster.configure_joining(1, &format!("join_token_file = \"{}\"", token_file.display()));
    let (id, _) = admin.add_voter(&peer_url(cluster, 1)).await.unwrap();
    cluster.members[1].start();
    cluster.ready().await;
    assert_ne!(id, ids["m1"]);
    assert_eq!(wait_until_published(cluster, 0).await["m1"], id);
}

/// A member that was down during a membership change must follow a leader that is missing from its own
/// configuration.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_member_follows_a_leader_added_while_it_was_down() {
    let mut cluster = Cluster::start(4).await;
    let spare = cluster.add_spare();
    wait_until_published(&cluster, 0).await;
    let offline = (cluster.leader().await + 1) % 4;
    let via = (offline + 1) % 4;

    // While one member is down, a new member joins and becomes the leader.
    cluster.members[offline].kill();
    let id = join_and_promote(&mut cluster, spare, via).await;
    eventually("the new member is the leader", async || {
        let leader = cluster.leader().await;
        let endpoint = format!("http://{}", cluster.members[leader].client);
        let channel = Channel::from_shared(endpoint).unwrap().connect().await.unwrap();
        let mut maintenance = MaintenanceClient::new(channel);
        let transfer = pb::MoveLeaderRequest { target_id: id };
        if leader == spare {
            return true;
        }
        maintenance.move_leader(transfer).await.is_ok()
    })
    .await;
    let root = cluster.client("operator/root");
    root.put("k", "1").await.unwrap();

    // The restarted member does not know the leader, but must get the write from it.
    cluster.members[offline].start();
    cluster.ready().await;
    let member_client = cluster.client_of(offline, "operator/root");
    assert_eq!(member_client.get("k").await.unwrap().unwrap().value, "1");

    // With two other members killed, the restarted member is needed for a quorum of three out of five.
    for other in (0..4).filter(|n| ![offline, via].contains(n)) {
        cluster.members[other].kill();
    }
    let survivor_client = cluster.client_of(via, "operator/root");
    eventually("the restarted member completes a quorum", async || {
        survivor_client.put("k", "2").await.is_ok()
    })
    .await;
}

/// Adds a second voter directly, without a learner phase. The cluster has no quorum until that voter has
/// started.
#[tokio::test(flavor = "multi_thread")]
async fn second_voter_joins_a_single_member_cluster() {
    let mut cluster = Cluster::start(1).await;
    let spare = cluster.add_spare();
    wait_until_published(&cluster, 0).await;
    let root = cluster.client_of(0, "operator/root");
    root.put("k", "1").await.unwrap();
    let mut admin = Admin::connect(&cluster, 0).await;
    admin.add_voter(&peer_url(&cluster, spare)).await.unwrap();

    // A third voter is refused while the second has not started.
    let third = admin.add_voter("https://127.0.0.1:1").await;
    // The error depends on whether the leader has already stepped down for lack of a quorum.
    let message = error_message(third);
    assert!(
        message == "etcdserver: re-configuration failed due to not enough started members"
            || message == "etcdserver: no leader",
        "{message}"
    );

    cluster.configure_joining(spare, NO_EXTRA_CONFIG);
    cluster.members[spare].start();
    cluster.ready().await;
    let member_client = cluster.client_of(spare, "operator/root");
    assert_eq!(member_client.get("k").await.unwrap().unwrap().value, "1");
}

/// Computes the token's digest with the command that the documentation gives. Returns `None` if the command
/// cannot run.
fn sha256_of(text: &str) -> Option<String> {
    let shell = format!("printf %s {text} | sha256sum");
    let out = std::process::Command::new("sh")
        .args(["-c", &shell])
        .output()
        .ok()?;
    let text = String::from_utf8(out.stdout).ok()?;
    Some(text.split_whitespace().next()?.to_owned())
}

/// Returns the peak resident memory of a process, in MiB.
fn peak_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    // The line is `VmHWM:   12345 kB`.
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    let kib: u64 = value.split_whitespace().next().unwrap().parse().unwrap();
    kib / 1024
}

/// Waits until `member` has received `mib` MiB of a snapshot, which shows as growth of its state directory.
/// The member first deletes the remains of an interrupted transfer, so growth is measured from the smallest
/// size observed.
async fn wait_for_snapshot_progress(cluster: &Cluster, member: usize, mib: u64) {
    let state = cluster.members[member].dir.join("data/state");
    let mut min_bytes = u64::MAX;
    let mut current_bytes = 0;
    let deadline = Instant::now() + WAIT_TIMEOUT * 3;
    while current_bytes <= min_bytes.saturating_add(mib << 20) {
        assert!(
            Instant::now() < deadline,
            "no snapshot: {current_bytes} bytes\n{}",
            cluster.logs()
        );
        sleep(Duration::from_millis(20)).await;
        current_bytes = dir_size_bytes(&state);
        min_bytes = min_bytes.min(current_bytes);
    }
}

/// Returns the total size of the files under `dir`.
fn dir_size_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => dir_size_bytes(&entry.path()),
            Ok(meta) => meta.len(),
            Err(_) => 0,
        })
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn large_snapshot_transfer_survives_restarts_with_bounded_memory() {
    // The size of the data. The second value applies to `./test --full`.
    let mib: u64 = test_env::size(96, 1024);
    let mut cluster = Cluster::start_with(1, "keep_log_entries = 20").await;
    let spare = cluster.add_spare();
    wait_until_published(&cluster, 0).await;
    let root = cluster.client_of(0, "operator/root").with_deadline(WAIT_TIMEOUT);
    write_large_values(&root, mib).await;

    // The leader keeps only a short log, so the new learner needs a snapshot.
    let mut admin = Admin::connect(&cluster, 0).await;
    let (id, _) = admin.add_learner(&peer_url(&cluster, spare)).await.unwrap();
    cluster.configure_joining(spare, NO_EXTRA_CONFIG);
    cluster.members[spare].start();

    // Interrupt the transfer twice: first kill the receiver, then the sender.
    wait_for_snapshot_progress(&cluster, spare, mib / 6).await;
    cluster.members[spare].kill();
    cluster.members[spare].start();
    wait_for_snapshot_progress(&cluster, spare, mib / 6).await;
    cluster.members[0].kill();
    cluster.members[0].start();
    eventually("the leader is back", async || root.put("back", "x").await.is_ok()).await;
    promote(&cluster, 0, id).await;
    let member_client = cluster
        .client_of(spare, "operator/root")
        .with_deadline(WAIT_TIMEOUT);
    eventually("the new member serves reads", async || {
        member_client.get(large_value_key(0, 0)).await.is_ok()
    })
    .await;

    // Check the last value in the first, the middle and the last MiB.
    for n in [0, mib / 2, mib - 1] {
        let kv = member_client
            .get(large_value_key(n, VALUES_PER_MIB - 1))
            .await
            .unwrap()
            .unwrap();
        assert!(kv.value.starts_with(format!("{n} ").as_bytes()));
        assert!(kv.value.len() > LARGE_VALUE_BYTES);
    }
    let peak = peak_mib(cluster.members[spare].pid());
    println!("{mib} MiB arrived in at most {peak} MiB of memory");
    // The limit allows for caches, memtables and the transfer window, but not for buffering the whole
    // snapshot.
    assert!(peak < 125, "{peak} MiB");
}

fn large_value_key(mib_number: u64, value_number: usize) -> String {
    format!("big/{mib_number:05}/{value_number:02}")
}

/// Generates text with a linear congruential generator.
fn pseudo_random_text(length: usize) -> String {
    let mut state = 1_u64;
    let mut text = String::new();
    for _ in 0..length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        // The top six bits select one of 64 printable characters.
        text.push(char::from(b'!' + u8::try_from(state >> 58).unwrap()));
    }
    text
}

/// Writes `mib` MiB, in one transaction for each MiB. Each value begins with the number of its MiB. The rest
/// is pseudo-random, because the storage engine compresses values.
async fn write_large_values(root: &Client, mib: u64) {
    let value = pseudo_random_text(LARGE_VALUE_BYTES);
    for n in 0..mib {
        let puts = (0..VALUES_PER_MIB).map(|m| Op::put(large_value_key(n, m), format!("{n} {value}")));
        root.txn(Txn::new().then(puts)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_disk_transfers_leadership_and_failing_disk_stops_the_member() {
    let mut cluster = Cluster::start(3).await;
    wait_until_published(&cluster, 0).await;
    let appender = Appender::start(cluster.endpoints());
    appender.wait_for_progress().await;

    // Each member runs on a test file system that injects the fault named in a file. `slow 350` makes each
    // sync take 350 ms. A disk counts as slow above 250 ms.
    let slow = cluster.leader().await;
    let fault = cluster.members[slow].dir.join(FAULT_FILE_NAME);
    std::fs::write(&fault, "slow 350").unwrap();
    wait::until_async(
        "the slow leader transfers leadership",
        WAIT_TIMEOUT * 2,
        async || {
            let log = cluster.members[slow].log();
            wait::require(
                log.contains("transferring leadership: this member's disk is slow"),
                || cluster.logs(),
            )
        },
    )
    .await;
    let mut leader = slow;
    eventually("another member is the leader", async || {
        leader = cluster.leader().await;
        leader != slow
    })
    .await;
    std::fs::remove_file(&fault).unwrap();
    appender.wait_for_progress().await;

    // A failed sync stops the new leader, and the others continue.
    std::fs::write(cluster.members[leader].dir.join(FAULT_FILE_NAME), "fail").unwrap();
    let exit_log = cluster.members[leader].wait_for_exit().await;
    assert!(exit_log.contains("raft"), "{exit_log}");
    appender.wait_for_progress().await;
    assert_ne!(cluster.leader().await, leader);

    // With its disk repaired, the stopped member catches up.
    std::fs::remove_file(cluster.members[leader].dir.join(FAULT_FILE_NAME)).unwrap();
    cluster.members[leader].start();
    cluster.ready().await;
    appender.stop_and_verify(&cluster, &[0, 1, 2]).await;
}
