//! Storage tests: reclaiming space across `kill -9`, exceeding the quota and recovering, detecting a member
//! with corrupt state, and the restart time with a large data set (at full size only on demand).
//!
//! A compaction only marks old revisions as obsolete. *Reclamation* then deletes them in the background.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use crate::common::{Cluster, WAIT_TIMEOUT, eventually};
use chainfire_client::wire::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, HashKvRequest,
    LeaseGrantRequest, PutRequest, RangeRequest, StatusRequest, alarm_request::AlarmAction,
    kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
};
use chainfire_client::{Compare, Error, Op, Txn};
use kv_engine::{Batch, Engine, EngineConfig};
use test_env::{store_files, wait};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

/// Number of concurrent puts.
const CONCURRENT_PUTS: usize = 64;
/// The revision with which a request asks for the current state.
const LATEST_REVISION: i64 = 0;

async fn channel(address: &str) -> Channel {
    Channel::from_shared(format!("http://{address}"))
        .unwrap()
        .connect()
        .await
        .unwrap()
}

async fn kv_client(cluster: &Cluster, member: usize) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[member].client).await).max_decoding_message_size(1 << 30)
}

async fn maintenance(cluster: &Cluster, member: usize) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(channel(&cluster.members[member].client).await)
}

async fn list_alarms(mut admin: MaintenanceClient<Channel>) -> Vec<AlarmMember> {
    let list = AlarmRequest {
        action: AlarmAction::Get.into(),
        ..Default::default()
    };
    admin.alarm(list).await.unwrap().into_inner().alarms
}

/// Puts `count` keys concurrently.
async fn fill(kv: &KvClient<Channel>, count: usize, key: impl Fn(usize) -> String, value: &[u8]) {
    let keys: Vec<String> = (0..count).map(key).collect();
    let keys_per_worker = count.div_ceil(CONCURRENT_PUTS).max(1);
    let workers = keys.chunks(keys_per_worker).map(|keys| {
        let mut kv = kv.clone();
        async move {
            for key in keys {
                let put = PutRequest {
                    key: key.clone().into(),
                    value: value.to_vec().into(),
                    ..Default::default()
                };
                kv.put(put).await.unwrap();
            }
        }
    });
    timeout(WAIT_TIMEOUT * 4, futures::future::join_all(workers))
        .await
        .expect("too slow");
}

/// Builds a read of all keys at `revision`.
fn range_all(revision: i64) -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..Default::default()
    }
}

async fn pairs_at(kv: &mut KvClient<Channel>, revision: i64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let reply = kv.range(range_all(revision)).await.unwrap().into_inner();
    reply
        .kvs
        .into_iter()
        .map(|kv| (kv.key.to_vec(), kv.value.to_vec()))
        .collect()
}

/// Returns a member's key-value hash and its database size in use.
async fn hash_and_size(cluster: &Cluster, member: usize) -> (u32, i64) {
    let mut client = maintenance(cluster, member).await;
    let hash = client
        .hash_kv(HashKvRequest {
            revision: LATEST_REVISION,
        })
        .await
        .unwrap();
    let status = client.status(StatusRequest {}).await.unwrap();
    (hash.into_inner().hash, status.into_inner().db_size_in_use)
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_during_reclamation_keeps_data_and_reclamation_resumes() {
    let mut cluster = Cluster::start(1).await;
    let mut kv = kv_client(&cluster, 0).await;
    write_mostly_obsolete_history(&mut kv).await;

    // Record the data at three revisions. All three stay readable through the compactions in the loop.
    let reply = kv.range(range_all(LATEST_REVISION)).await.unwrap().into_inner();
    let last = reply.header.unwrap().revision;
    let middle = last - 1500;
    let recent = last - 50;
    let pairs_at_middle = pairs_at(&mut kv, middle).await;
    let pairs_at_recent = pairs_at(&mut kv, recent).await;
    let pairs_at_last = pairs_at(&mut kv, last).await;
    let expected_pairs = [
        (middle, &pairs_at_middle),
        (recent, &pairs_at_recent),
        (last, &pairs_at_last),
    ];

    // Kill the member at varying times after a compaction, while it reclaims space.
    let (_, initial_size) = hash_and_size(&cluster, 0).await;
    let mut previous_size = initial_size;
    for (round, delay_ms) in [0, 2, 5, 10, 0].into_iter().enumerate() {
        let compaction = CompactionRequest {
            // Each round compacts two revisions further, and the last one reaches `middle`.
            revision: middle - 8 + i64::try_from(round).unwrap() * 2,
            physical: false,
        };
        kv.compact(compaction).await.unwrap();
        sleep(Duration::from_millis(delay_ms)).await;
        cluster.members[0].kill();
        cluster.members[0].start();
        cluster.ready().await;

        // The compaction has survived the kill, later revisions are intact, and the size has not grown.
        kv = kv_client(&cluster, 0).await;
        let error = kv.range(range_all(compaction.revision - 1)).await.unwrap_err();
        assert_eq!(
            error.message(),
            "etcdserver: mvcc: required revision has been compacted"
        );
        for (revision, expected) in expected_pairs {
            assert!(pairs_at(&mut kv, revision).await == *expected, "at {revision}");
        }
        let (_, current_size) = hash_and_size(&cluster, 0).await;
        assert!(
            current_size <= previous_size,
            "{current_size} bytes after {previous_size}"
        );
        previous_size = current_size;
    }
    check_reclamation_finishes(&cluster, &mut kv, recent, last).await;
    assert!(pairs_at(&mut kv, last).await == pairs_at_last);
}

/// Makes 4 000 puts to 300 keys, then deletes 100 of the keys.
async fn write_mostly_obsolete_history(kv: &mut KvClient<Channel>) {
    for round in 0..8 {
        fill(kv, 500, |n| format!("k/{:03}", n % 300), &[b'0' + round; 100]).await;
    }
    for n in 0..100 {
        let delete = DeleteRangeRequest {
            key: format!("k/{n:03}").into(),
            ..Default::default()
        };
        kv.delete_range(delete).await.unwrap();
    }
}

/// Compacts to `recent` and then to `last`, and checks that only the live data remains.
async fn check_reclamation_finishes(cluster: &Cluster, kv: &mut KvClient<Channel>, recent: i64, last: i64) {
    // The hash must not depend on how far reclamation has progressed, so take it twice while that runs.
    let compaction = CompactionRequest {
        revision: recent,
        physical: false,
    };
    kv.compact(compaction).await.unwrap();
    let (first_hash, _) = hash_and_size(cluster, 0).await;
    let (second_hash, _) = hash_and_size(cluster, 0).await;
    assert_eq!(second_hash, first_hash);

    // A physical compaction responds only after reclamation has finished.
    let compaction = CompactionRequest {
        revision: last,
        physical: true,
    };
    kv.compact(compaction).await.unwrap();
    let (_, remaining_bytes) = hash_and_size(cluster, 0).await;
    // Of about 4 100 changes, 200 live keys remain, plus the deletion at the compaction revision.
    // Each counts for its key, a value of 100 bytes, and 100 bytes of overhead.
    assert!(
        remaining_bytes < 201 * 220,
        "{remaining_bytes} bytes are still counted"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_and_compact_recover_from_an_exhausted_quota() {
    let cluster = Cluster::start_with(3, "quota_bytes = 1000000").await;
    let mut kv = kv_client(&cluster, 0).await;
    let mut lease = LeaseClient::new(channel(&cluster.members[1].client).await);
    let mut admin = maintenance(&cluster, 2).await;
    let put = |n: usize| PutRequest {
        key: format!("k/{n:04}").into(),
        value: vec![7; 2000].into(),
        ..Default::default()
    };

    // Write until a put is refused. Each put counts for about 2 100 bytes, so about 475 fit.
    let mut written = 0;
    let quota_error = loop {
        match kv.put(put(written)).await {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(written < 2000, "the quota was not enforced");
    };
    let no_space_message = "etcdserver: mvcc: database space exceeded";
    assert_eq!(quota_error.code(), tonic::Code::ResourceExhausted);
    assert_eq!(quota_error.message(), no_space_message);
    assert!(written > 400, "{written} of a quota of about 475");

    // Each member tracks its own size and raises its own alarm.
    eventually("every member raises the alarm", async || {
        let alarms = list_alarms(admin.clone()).await;
        alarms.len() == 3
            && alarms
                .iter()
                .all(|alarm| alarm.alarm == i32::from(AlarmType::Nospace))
    })
    .await;
    let grant = lease.lease_grant(LeaseGrantRequest { id: 7, ttl: 60 }).await;
    assert_eq!(grant.unwrap_err().message(), no_space_message);
    let status = admin.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.db_size_quota, 1_000_000);
    assert!(status.db_size_in_use > 900_000, "{}", status.db_size_in_use);
    assert!(
        status.errors.iter().any(|error| error.contains("NOSPACE")),
        "{:?}",
        status.errors
    );
    check_disarmed_alarm_returns(&mut admin).await;
    assert!(
        kv.range(range_all(LATEST_REVISION)).await.is_ok(),
        "reads must still succeed"
    );

    // Deleting and compacting frees the space, and the alarms clear by themselves.
    let delete = DeleteRangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        ..Default::default()
    };
    let deleted = kv.delete_range(delete).await.unwrap().into_inner();
    assert_eq!(deleted.deleted, i64::try_from(written).unwrap());
    let compaction = CompactionRequest {
        revision: deleted.header.unwrap().revision,
        physical: false,
    };
    kv.compact(compaction).await.unwrap();
    eventually("puts are accepted again", async || {
        let mut kv = kv.clone();
        kv.put(put(0)).await.is_ok()
    })
    .await;
    let alarms = list_alarms(admin.clone()).await;
    assert!(alarms.is_empty(), "{alarms:?}");
    let status = admin.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.errors.is_empty(), "{:?}", status.errors);
}

/// An alarm that is disarmed manually is raised again while the database is still too large.
async fn check_disarmed_alarm_returns(admin: &mut MaintenanceClient<Channel>) {
    for alarm in list_alarms(admin.clone()).await {
        let disarm = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        let disarmed = admin.alarm(disarm).await.unwrap().into_inner().alarms;
        // The response lists the alarm, unless it was already gone.
        assert!(disarmed.len() <= 1);
    }
    eventually("the alarm is raised again", async || {
        !list_alarms(admin.clone()).await.is_empty()
    })
    .await;
}

/// Replaces `from` with `to` in the one stored revision that contains it. The member must be stopped.
fn tamper(state_dir: &std::path::Path, from: &[u8], to: &[u8]) {
    let engine = Engine::open(state_dir, &EngineConfig::default()).unwrap();
    let revisions = engine.keyspace("revisions").unwrap();
    let mut batch = Batch::new();
    let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
    for pair in engine.snapshot().unwrap().range(&revisions, all).unwrap() {
        let (key, value) = pair.unwrap();
        if let Some(offset) = value.windows(from.len()).position(|window| window == from) {
            let mut changed = value.to_vec();
            changed.splice(offset..offset + from.len(), to.iter().copied());
            batch.put(&revisions, key, changed);
        }
    }
    assert_eq!(batch.len(), 1, "exactly one revision must contain the value");
    engine.write(batch).unwrap();
    engine.persist().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_member_with_corrupt_state_stops_and_is_rebuilt() {
    let mut cluster = Cluster::start(3).await;
    let root = cluster.client("operator/root");
    root.put("secret", "right-value").await.unwrap();
    let corrupt_member = (cluster.leader().await + 1) % 3;
    let corrupt_client = cluster.client_of(corrupt_member, "operator/root");
    eventually("the member has the value", async || {
        corrupt_client.get("secret").await.unwrap().is_some()
    })
    .await;
    // The members compare their state hashes every five seconds. While they agree, none may stop, so wait for
    // more than two comparisons.
    sleep(Duration::from_secs(11)).await;
    assert!(
        cluster.members.iter_mut().all(|member| member.is_running()),
        "{}",
        cluster.logs()
    );

    // A follower's state is corrupted. It stops, and the others report its alarm.
    make_member_diverge(&mut cluster, corrupt_member, &root).await;
    wait::until_async("the corrupt member stops", WAIT_TIMEOUT, async || {
        wait::require(!cluster.members[corrupt_member].is_running(), || cluster.logs())
    })
    .await;
    let log = cluster.members[corrupt_member].log();
    assert!(
        log.contains("state of this member differs from the majority's"),
        "{log}"
    );
    let healthy_member = (corrupt_member + 1) % 3;

    let alarms = list_alarms(maintenance(&cluster, healthy_member).await).await;
    assert_eq!(alarms.len(), 1, "{alarms:?}");
    assert_eq!(alarms[0].alarm, i32::from(AlarmType::Corrupt));

    // The other members must keep running and accepting writes after another hash comparison.
    sleep(Duration::from_secs(6)).await;
    let healthy_client = cluster.client_of(healthy_member, "operator/root");
    healthy_client.put("after", "x").await.unwrap();
    for (member, process) in cluster.members.iter_mut().enumerate() {
        let running = process.is_running();
        assert_eq!(running, member != corrupt_member, "member {member}");
    }
    // The healthy members compared the real value of `secret`.
    assert_eq!(
        &healthy_client.get("outcome").await.unwrap().unwrap().value[..],
        b"then"
    );

    // The next start replaces the member, and clears its alarm.
    let dir = cluster.members[corrupt_member].dir.join("data");
    crate::healing::supervise_until(&mut cluster, "the member is rebuilt", || {
        store_files::is_repaired(&dir)
    })
    .await;
    let secret = corrupt_client.get("secret").await.unwrap().unwrap();
    assert_eq!(&secret.value[..], b"right-value");
    assert_eq!(list_alarms(maintenance(&cluster, corrupt_member).await).await, []);
}

/// Corrupts the value of `secret` on one member, then commits a transaction that depends on it.
async fn make_member_diverge(cluster: &mut Cluster, corrupt_member: usize, root: &chainfire_client::Client) {
    // After the tampering, the transaction takes the `otherwise` branch on this member only, so its hash
    // diverges.
    cluster.members[corrupt_member].kill();
    tamper(
        &cluster.members[corrupt_member].dir.join("data/state"),
        b"right-value",
        b"wrong-value",
    );
    cluster.members[corrupt_member].start();
    cluster.ready().await;
    let txn = Txn::new()
        .when([Compare::value("secret").equal("right-value")])
        .then([Op::put("outcome", "then")])
        .otherwise([Op::put("outcome", "else")]);
    // The restart may have caused an election, so retry temporary errors.
    eventually("the transaction commits", async || {
        match root.txn(txn.clone()).await {
            Ok(_) => true,
            Err(Error::UnknownOutcome { .. } | Error::NoLeader | Error::Unavailable { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    })
    .await;
}

/// Returns whether the member at `address` accepts a connection and finds `key`.
async fn serves_key(address: &str, key: String) -> bool {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let Ok(channel) = endpoint.connect().await else {
        return false;
    };
    let read = RangeRequest {
        key: key.into(),
        ..Default::default()
    };
    let reply = KvClient::new(channel).range(read).await;
    reply.is_ok_and(|reply| reply.into_inner().count == 1)
}

/// Prints the time and memory that a restart takes. It asserts only that the member serves within five
/// minutes.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_reads_the_keys_only() {
    // Size of the live data, which is stored in values of 1 KiB.
    let mib: usize = test_env::size(1, 5120);
    let mut cluster = Cluster::start_with(1, "quota_bytes = 100000000000").await;
    let kv = kv_client(&cluster, 0).await;
    let count = mib * 1024;
    let started = Instant::now();
    // Pseudo-random bytes, because the storage engine compresses values.
    let value: Vec<u8> = (0..1024u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let key = |n: usize| format!("/registry/objects/{n:09}");
    // Write in batches, because each call of `fill` has a timeout.
    for batch_start in (0..count).step_by(100_000) {
        let batch_end = count.min(batch_start + 100_000);
        fill(&kv, batch_end - batch_start, |n| key(batch_start + n), &value).await;
    }
    println!("{count} keys in {:.1} s", started.elapsed().as_secs_f64());
    let (_, in_use) = hash_and_size(&cluster, 0).await;

    cluster.members[0].kill();
    let started = Instant::now();
    cluster.members[0].start();
    // `Cluster::ready` is not used, because its timeout is shorter than this restart may take.
    let mut is_serving = false;
    while !is_serving {
        assert!(started.elapsed() < Duration::from_secs(300), "{}", cluster.logs());
        sleep(Duration::from_millis(20)).await;
        is_serving = serves_key(&cluster.members[0].client, key(count - 1)).await;
    }
    let restart_time = started.elapsed();
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.members[0].pid())).unwrap();
    let memory: BTreeSet<&str> = status
        .lines()
        .filter(|line| line.starts_with("VmRSS") || line.starts_with("VmHWM"))
        .collect();
    println!(
        "{in_use} logical bytes: read after {:.2} s; {memory:?}",
        restart_time.as_secs_f64()
    );
}
