//! Tests of alarms, hashes, snapshots, leadership transfer and membership.

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, MemberAddOptions};

use crate::servers::Servers;

/// Checks that a healthy cluster accepts a deactivation and reports no alarm of any kind.
pub(crate) async fn alarms(client: &mut Client) -> Result<()> {
    client
        .alarm(
            AlarmAction::Deactivate,
            AlarmType::None,
            Some(AlarmOptions::new()),
        )
        .await?;
    for kind in [AlarmType::None, AlarmType::Nospace, AlarmType::Corrupt] {
        let found = client.alarm(AlarmAction::Get, kind, None).await?;
        ensure!(found.alarms().is_empty(), "{} alarms", found.alarms().len());
    }
    Ok(())
}

pub(crate) async fn hashes(client: &mut Client) -> Result<()> {
    ensure!(client.status().await?.db_size() != 0);
    let backend_hash = client.hash().await?;
    ensure!(backend_hash.header().is_some() && backend_hash.hash() != 0);
    // Revision 0 stands for the latest revision.
    let kv_hash = client.hash_kv(0).await?;
    ensure!(kv_hash.header().is_some() && kv_hash.hash() != 0);
    // The step `compaction` has compacted the history. `compact_version` is the revision of that compaction.
    ensure!(kv_hash.compact_version() > 0 && kv_hash.hash_revision() >= kv_hash.compact_version());
    let Err(error) = client.hash_kv(i64::MAX).await else {
        bail!("a future revision was hashed")
    };
    ensure!(
        error
            .to_string()
            .contains("required revision is a future revision"),
        "{error}"
    );
    client.defragment().await?;
    Ok(())
}

/// Streams a snapshot, and checks that every chunk implies the same total size.
pub(crate) async fn snapshot(client: &mut Client) -> Result<()> {
    let mut stream = client.snapshot().await?;
    let mut received_bytes = 0;
    let mut previous_total = None;
    while let Some(chunk) = stream.message().await? {
        ensure!(!chunk.blob().is_empty(), "an empty chunk");
        received_bytes += chunk.blob().len() as u64;
        let remaining_bytes = chunk.remaining_bytes();
        let total = received_bytes + remaining_bytes;
        if let Some(previous) = previous_total {
            ensure!(
                previous == total,
                "the total size changed from {previous} to {total}"
            );
        }
        previous_total = Some(total);
        if remaining_bytes == 0 {
            return Ok(());
        }
    }
    bail!("the stream ended early, after {received_bytes} bytes")
}

/// Transfers leadership to a follower, and waits until that member reports itself as the leader. Only the
/// current leader accepts the request.
pub(crate) async fn move_leader(servers: &Servers) -> Result<()> {
    let mut followers = Vec::new();
    let mut leader = None;
    // Connect to each endpoint alone. `connect_to` takes a slice, hence the chunks of one.
    for endpoint in servers.endpoints.chunks(1) {
        let mut client = servers.connect_to(endpoint).await?;
        let status = client.status().await?;
        let id = status.header().context("no header")?.member_id();
        if status.leader() == id {
            leader = Some(client);
        } else {
            followers.push((id, endpoint));
        }
    }

    let (new_leader_id, endpoint) = *followers.first().context("one member only")?;
    leader.context("no leader")?.move_leader(new_leader_id).await?;
    let mut new_leader = servers.connect_to(endpoint).await?;
    while new_leader.status().await?.leader() != new_leader_id {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Adds, updates and removes a learner that never starts. The crate's member list is not linearizable, so all
/// requests go to one server.
pub(crate) async fn members(servers: &Servers) -> Result<()> {
    let first_endpoint = servers.endpoints.get(..1).context("no endpoint")?;
    let client = &mut servers.connect_to(first_endpoint).await?;
    let initial_count = client.member_list().await?.members().len();
    let url = "https://127.0.0.1:9";
    let learner = MemberAddOptions::new().with_is_learner();
    // The previous step has moved the leadership, and the new leader may not have heard from every member
    // yet. Until it has, it refuses new members as an "unhealthy cluster", just as etcd does, so retry.
    let mut tries = 0;
    let added = loop {
        match client.member_add([url], Some(learner.clone())).await {
            Err(error) if error.to_string().contains("unhealthy cluster") && tries < 100 => tries += 1,
            result => break result?,
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    };
    let id = added.member().context("no member")?.id();
    ensure!(added.member_list().len() == initial_count + 1);

    let Err(error) = client.member_promote(id).await else {
        bail!("a member that never started was promoted")
    };
    ensure!(error.to_string().contains("in sync with leader"), "{error}");

    client
        .member_update(id, ["https://127.0.0.1:10".to_owned()])
        .await?;
    let list = client.member_list().await?;
    let found = list.members().iter().find(|member| member.id() == id);
    let found = found.context("the new member is not listed")?;
    ensure!(found.is_learner() && found.peer_urls() == ["https://127.0.0.1:10"]);
    client.member_remove(id).await?;
    ensure!(client.member_list().await?.members().len() == initial_count);
    Ok(())
}
