//! Tests of the server-side lock and election APIs.

use anyhow::{Context, Result, ensure};
use etcd_client::{Client, LockOptions, ProclaimOptions, ResignOptions};

use crate::key;

pub(crate) async fn lock(client: &mut Client) -> Result<()> {
    let name = key("lock");
    let first_lock = client.lock(name.clone(), None).await?;
    let held_key = first_lock.key().to_vec();
    ensure!(
        held_key.starts_with(format!("{name}/").as_bytes()),
        "{held_key:?}"
    );

    // A second client waits until the first unlocks.
    let lease = client.lease_grant(30, None).await?.id();
    let mut other = client.clone();
    let same_name = name.clone();
    let waiting = tokio::spawn(async move {
        let options = LockOptions::new().with_lease(lease);
        other.lock(same_name, Some(options)).await
    });
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    ensure!(!waiting.is_finished(), "two clients hold the same lock");
    client.unlock(held_key).await?;
    let second_lock = waiting.await??;
    client.unlock(second_lock.key()).await?;
    client.lease_revoke(lease).await?;
    Ok(())
}

pub(crate) async fn election(client: &mut Client) -> Result<()> {
    let name = key("election");
    let lease = client.lease_grant(30, None).await?.id();
    // The only candidate wins at once, with the value "123".
    let campaign = client.campaign(name.clone(), "123", lease).await?;
    let leader = campaign.leader().context("no leader")?.clone();
    ensure!(leader.name() == name.as_bytes() && leader.lease() == lease);

    // An observer sees the leader's first value and its update.
    let mut observer = client.observe(name.clone()).await?;
    let first = observer.message().await?.context("the stream ended")?;
    ensure!(first.kv().context("no pair")?.value() == b"123");
    let proclaim = ProclaimOptions::new().with_leader(leader.clone());
    client.proclaim("456", Some(proclaim)).await?;
    let next = observer.message().await?.context("the stream ended")?;
    ensure!(next.kv().context("no pair")?.value() == b"456");
    let current = client.leader(name.clone()).await?;
    let kv = current.kv().context("no pair")?;
    ensure!(kv.value() == b"456" && kv.key() == leader.key());

    // After the leader has resigned, the election has no leader.
    client
        .resign(Some(ResignOptions::new().with_leader(leader)))
        .await?;
    let Err(error) = client.leader(name).await else {
        anyhow::bail!("the leader that resigned is still the leader")
    };
    ensure!(error.to_string().contains("election: no leader"), "{error}");
    client.lease_revoke(lease).await?;
    Ok(())
}
