//! Tests of alarms, hashes, snapshots, leadership transfer and membership.

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, MemberAddOptions};

use crate::servers::Servers;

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
    let all = client.hash().await?;
    ensure!(all.header().is_some() && all.hash() != 0);
    let keys = client.hash_kv(0).await?;
    ensure!(keys.header().is_some() && keys.hash() != 0);
    // An earlier step has compacted the history.
    ensure!(keys.compact_version() > 0 && keys.hash_revision() >= keys.compact_version());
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

pub(crate) async fn snapshot(client: &mut Client) -> Result<()> {
    let mut stream = client.snapshot().await?;
    let mut received_bytes = 0;
    let mut before = None;
    while let Some(chunk) = stream.message().await? {
        ensure!(!chunk.blob().is_empty(), "an empty chunk");
        received_bytes += chunk.blob().len() as u64;
        let remaining_bytes = chunk.remaining_bytes();
        if let Some(before) = before.replace(remaining_bytes + received_bytes) {
            ensure!(
                before == remaining_bytes + received_bytes,
                "the total size changed from {before} to {}",
                remaining_bytes + received_bytes
            );
        }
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
    let (next, endpoint) = *followers.first().context("one member only")?;
    leader.context("no leader")?.move_leader(next).await?;
    let mut follower = servers.connect_to(endpoint).await?;
    while follower.status().await?.leader() != next {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Adds, updates and removes a learner that never starts. The crate's member list is not linearizable, so all
/// requests go to one server.
pub(crate) async fn members(servers: &Servers) -> Result<()> {
    let first_endpoint = servers.endpoints.get(..1).context("no endpoint")?;
    let client = &mut servers.connect_to(first_endpoint).await?;
    let before = client.member_list().await?.members().len();
    let url = "https://127.0.0.1:9";
    let learner = MemberAddOptions::new().with_is_learner();
    // The previous step moved the leader, which may not have heard from every member yet. etcd rejects the
    // request in the same way.
    let mut tries = 0;
    let added = loop {
        match client.member_add([url], Some(learner.clone())).await {
            Err(error) if error.to_string().contains("unhealthy cluster") && tries < 100 => tries += 1,
            result => break result?,
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    };
    let id = added.member().context("no member")?.id();
    ensure!(added.member_list().len() == before + 1);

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
    ensure!(client.member_list().await?.members().len() == before);
    Ok(())
}
