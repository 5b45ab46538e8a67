//! Runs the unmodified Rust `etcd-client` crate against the servers named on the command line.
//!
//! `etcd-client-tour HOST:PORT[,HOST:PORT...] [all [CA CERT KEY]]` exercises the crate's whole API. It prints
//! one line for each step that passes, and exits with a non-zero code at the first failure. It uses only keys
//! under `/compat/etcd-client/`, and removes them.
//!
//! With `all`, it also changes the membership, creates users, and enables and disables authentication, so use
//! that only on servers that the test owns. The servers must be configured to expire auth tokens after three
//! seconds. With certificate files, all connections use TLS and authentication is enabled from the start.

mod concurrency;
mod maintenance;
mod servers;
mod users;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, EventType, GetOptions, PutOptions, Txn, TxnOp, WatchOptions,
};

use servers::Servers;

const PREFIX: &str = "/compat/etcd-client/";
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let endpoints = arguments
        .first()
        .context("give the endpoints: HOST:PORT[,HOST:PORT...]")?;
    let run_all_steps = arguments.get(1).is_some_and(|word| word == "all");
    let tls_files = arguments.get(2..).unwrap_or_default();
    let mut servers = Servers::new(endpoints, tls_files)?;
    let uses_tls = !tls_files.is_empty();
    if uses_tls {
        step("authentication on", users::enable_authentication(&mut servers)).await?;
    }
    let mut client = servers.connect().await.context("connect")?;
    let whole_prefix = Some(DeleteOptions::new().with_prefix());
    client
        .delete(PREFIX, whole_prefix.clone())
        .await
        .context("clean up before")?;

    step("put and get", put_and_get(&mut client)).await?;
    step("prefix, limit, count, old revision", ranges(&mut client)).await?;
    step("transaction", transaction(&mut client)).await?;
    step("watch from a revision with prev_kv", watch(&mut client)).await?;
    step(
        "lease: grant, keep alive, time to live, revoke",
        lease(&mut client),
    )
    .await?;
    step("compaction", compaction(&mut client)).await?;
    step(
        "member list and status",
        members(&mut client, servers.endpoints.len()),
    )
    .await?;
    step("range in pieces", streamed_range(&mut client)).await?;
    step("lock", concurrency::lock(&mut client)).await?;
    step("election", concurrency::election(&mut client)).await?;
    step("alarms", maintenance::alarms(&mut client)).await?;
    step("hashes and defragmentation", maintenance::hashes(&mut client)).await?;
    step("snapshot", maintenance::snapshot(&mut client)).await?;
    if run_all_steps {
        step("move the leader", maintenance::move_leader(&servers)).await?;
        step("add, update and remove a member", maintenance::members(&servers)).await?;
        step("roles", users::roles(&mut client)).await?;
        step("users", users::users(&mut client)).await?;
        if !uses_tls {
            step("authentication on", users::enable_authentication(&mut servers)).await?;
        }
        step("authentication", users::authentication(&mut servers)).await?;
        // Reconnect without credentials, because the last step has disabled authentication.
        client = servers.connect().await?;
    }

    client
        .delete(PREFIX, whole_prefix)
        .await
        .context("clean up after")?;
    Ok(())
}

async fn step(name: &str, work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::time::timeout(STEP_TIMEOUT, work)
        .await
        .with_context(|| format!("{name}: no end after {STEP_TIMEOUT:?}"))?
        .context(name.to_owned())?;
    println!("ok {name}");
    Ok(())
}

fn key(name: &str) -> String {
    format!("{PREFIX}{name}")
}

/// Writes `value` to the key `name` below `PREFIX`, and returns the revision of the write.
async fn put_and_get_revision(client: &mut Client, name: &str, value: &str) -> Result<i64> {
    let response = client.put(key(name), value, None).await?;
    Ok(response.header().context("no header")?.revision())
}

async fn put_and_get(client: &mut Client) -> Result<()> {
    let revision = put_and_get_revision(client, "a", "1").await?;
    let previous = client
        .put(key("a"), "2", Some(PutOptions::new().with_prev_key()))
        .await?;
    ensure!(previous.prev_key().context("no previous value")?.value() == b"1");

    let received = client.get(key("a"), None).await?;
    let kv = received.kvs().first().context("the key does not exist")?;
    ensure!(kv.value() == b"2" && kv.create_revision() == revision && kv.mod_revision() == revision + 1);
    ensure!(kv.version() == 2, "version is {}", kv.version());

    let deleted = client
        .delete(key("a"), Some(DeleteOptions::new().with_prev_key()))
        .await?;
    ensure!(deleted.deleted() == 1 && deleted.prev_kvs().len() == 1);
    ensure!(client.get(key("a"), None).await?.kvs().is_empty());
    Ok(())
}

async fn ranges(client: &mut Client) -> Result<()> {
    let mut revision_before_update = 0;
    for name in ["r/1", "r/2", "r/3"] {
        revision_before_update = put_and_get_revision(client, name, "old").await?;
    }
    client.put(key("r/2"), "new", None).await?;

    // A limit or `count_only` leaves out keys, but the count is still the total.
    let page = client
        .get(key("r/"), Some(GetOptions::new().with_prefix().with_limit(2)))
        .await?;
    ensure!(page.kvs().len() == 2 && page.count() == 3 && page.more());
    let count = client
        .get(key("r/"), Some(GetOptions::new().with_prefix().with_count_only()))
        .await?;
    ensure!(count.count() == 3 && count.kvs().is_empty());

    // A past revision can be read, and a future one cannot.
    let old = client
        .get(
            key("r/2"),
            Some(GetOptions::new().with_revision(revision_before_update)),
        )
        .await?;
    ensure!(old.kvs().first().context("no old value")?.value() == b"old");
    let future_read = client
        .get(key("r/2"), Some(GetOptions::new().with_revision(i64::MAX)))
        .await;
    let Err(error) = future_read else {
        bail!("a future revision was answered")
    };
    ensure!(
        error
            .to_string()
            .contains("required revision is a future revision"),
        "{error}"
    );
    Ok(())
}

async fn transaction(client: &mut Client) -> Result<()> {
    // A creation revision of 0 means that the key does not exist.
    let create = || {
        Txn::new()
            .when([Compare::create_revision(key("t"), CompareOp::Equal, 0)])
            .and_then([TxnOp::put(key("t"), "mine", None)])
            .or_else([TxnOp::get(key("t"), None)])
    };
    ensure!(client.txn(create()).await?.succeeded(), "the first create failed");
    ensure!(
        !client.txn(create()).await?.succeeded(),
        "the second create succeeded"
    );

    let twice = Txn::new().and_then([TxnOp::put(key("t"), "a", None), TxnOp::put(key("t"), "b", None)]);
    let Err(error) = client.txn(twice).await else {
        bail!("a key was put twice in one transaction")
    };
    ensure!(
        error.to_string().contains("duplicate key given in txn request"),
        "{error}"
    );
    Ok(())
}

async fn watch(client: &mut Client) -> Result<()> {
    let first_revision = put_and_get_revision(client, "w/a", "1").await?;
    client.put(key("w/a"), "2", None).await?;
    client.delete(key("w/a"), None).await?;

    // A watch from the first revision replays all three changes, each with the previous value.
    let options = WatchOptions::new()
        .with_prefix()
        .with_prev_key()
        .with_start_revision(first_revision);
    let mut stream = client.watch(key("w/"), Some(options)).await?;
    let mut events = Vec::new();
    while events.len() < 3 {
        let message = stream.message().await?.context("the stream ended")?;
        for event in message.events() {
            let previous = event.prev_kv().map(|kv| kv.value().to_vec());
            events.push((event.event_type(), previous));
        }
    }
    ensure!(
        events
            == [
                (EventType::Put, None),
                (EventType::Put, Some(b"1".to_vec())),
                (EventType::Delete, Some(b"2".to_vec())),
            ],
        "{events:?}"
    );
    Ok(())
}

async fn lease(client: &mut Client) -> Result<()> {
    let id = client.lease_grant(60, None).await?.id();
    client
        .put(key("l"), "x", Some(PutOptions::new().with_lease(id)))
        .await?;
    let (mut keeper, mut responses) = client.lease_keep_alive(id).await?;
    keeper.keep_alive().await?;
    ensure!(responses.message().await?.context("no answer")?.ttl() == 60);
    let remaining = client.lease_time_to_live(id, None).await?;
    ensure!((50..=60).contains(&remaining.ttl()), "{} s left", remaining.ttl());

    client.lease_revoke(id).await?;
    ensure!(
        client.get(key("l"), None).await?.kvs().is_empty(),
        "the key outlived its lease"
    );
    // etcd reports a TTL of -1 for a lease that does not exist.
    ensure!(client.lease_time_to_live(id, None).await?.ttl() == -1);
    Ok(())
}

async fn compaction(client: &mut Client) -> Result<()> {
    let old_revision = put_and_get_revision(client, "c", "1").await?;
    let new_revision = put_and_get_revision(client, "c", "2").await?;
    client.compact(new_revision, None).await?;
    let Err(error) = client
        .get(key("c"), Some(GetOptions::new().with_revision(old_revision)))
        .await
    else {
        bail!("a compacted revision was answered")
    };
    ensure!(
        error.to_string().contains("required revision has been compacted"),
        "{error}"
    );

    // A watch from the compacted revision is cancelled without any event.
    let options = WatchOptions::new().with_start_revision(old_revision);
    let mut stream = client.watch(key("c"), Some(options)).await?;
    loop {
        let message = stream
            .message()
            .await?
            .context("the stream ended without reporting the compaction")?;
        ensure!(message.events().is_empty(), "an event from before the compaction");
        if message.canceled() {
            ensure!(
                message.compact_revision() >= new_revision,
                "compacted at {}",
                message.compact_revision()
            );
            break;
        }
    }
    Ok(())
}

async fn members(client: &mut Client, expected: usize) -> Result<()> {
    let members = client.member_list().await?;
    ensure!(
        members.members().len() == expected,
        "{} members",
        members.members().len()
    );
    let status = client.status().await?;
    ensure!(status.leader() != 0, "no leader");
    ensure!(status.version().starts_with("3."), "version {}", status.version());
    Ok(())
}

/// Reads 20 of 30 large values as a stream, which must arrive in several responses.
async fn streamed_range(client: &mut Client) -> Result<()> {
    for n in 0..30 {
        client
            .put(key(&format!("p/{n:02}")), "x".repeat(100_000), None)
            .await?;
    }
    let options = GetOptions::new().with_prefix().with_limit(20);
    let mut stream = client.kv_client().get_stream(key("p/"), Some(options)).await?;
    let mut received = 0;
    let mut responses = 0;
    let mut last_count_and_more = None;
    while let Some(response) = stream.message().await? {
        received += response.kvs().len();
        responses += 1;
        last_count_and_more = Some((response.count(), response.more()));
    }
    ensure!(
        received == 20 && responses > 1,
        "{received} keys in {responses} answers"
    );
    // The last response reports the total of 30 keys, and that the limit has left some out.
    ensure!(last_count_and_more == Some((30, true)), "{last_count_and_more:?}");
    Ok(())
}
