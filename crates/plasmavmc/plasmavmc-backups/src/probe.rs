//! Checks that the control-plane machines which have a target's directory all have the same one.
//!
//! The probing server writes a file with a random name and announces it at the Chainfire key `PROBES/NAME`.
//! Every server responds at `PROBES/NAME/ADDRESS`: with an empty value if it can open the file, and otherwise
//! with the error. A mere copy of the directory fails the check, because it lacks that file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use chainfire_client::{Compare, Op, Txn};
use hearth_service::error::ApiError;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::backups::PROBES;
use plasmavmc_store::{Store, StoreError, keys, while_doing};
use plasmavmc_vms::error::precondition;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::remote::{Possession, Servers, holds_repository};

/// Lifetime of the lease on a probe's keys, which removes them if the probing server dies.
const LEASE_TTL_S: i64 = 30;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Which servers have a directory.
#[derive(Default)]
pub(super) struct Sharing {
    /// The servers that did not respond.
    pub(super) unchecked: Vec<SocketAddr>,
    /// The servers that lack the directory, and use it through one that has it.
    pub(super) lacking: Vec<SocketAddr>,
}

/// Fails if another server has a copy of the repository at this path, because the two would diverge. A server
/// that lacks the directory itself checks nothing.
pub(super) async fn check_shared(
    peers: &Servers,
    directory: &Path,
    repository: &str,
) -> Result<Sharing, ApiError> {
    let store = &peers.store;
    let servers = store.servers().await?;
    if servers.len() < 2 {
        return Ok(Sharing::default());
    }
    if !holds_repository(directory, repository).await? {
        return Ok(Sharing {
            unchecked: Vec::new(),
            lacking: vec![peers.own_address],
        });
    }
    let name = Uuid::now_v7();
    let file = directory.join(format!(".probe-{name}"));
    let write_result = tokio::fs::write(&file, "").await;
    write_result
        .map_err(|error| precondition(format!("cannot write to `{}`: {error}", directory.display())))?;
    let responses = collect_responses(store, &format!("{PROBES}{name}"), &file, &servers).await;
    // Failure is harmless: it only leaves an empty file behind.
    let _ = tokio::fs::remove_file(&file).await;
    let responses = responses?;
    let mut sharing = Sharing::default();
    for server in servers {
        let Some(error) = responses.get(&server) else {
            sharing.unchecked.push(server);
            continue;
        };
        if error.is_empty() {
            continue;
        }
        if peers.possession(server, repository, directory).await == Possession::Lacks {
            sharing.lacking.push(server);
            continue;
        }
        let message = format!(
            "`{}` is not the same directory on all control-plane machines: the server at {server} cannot see a file that was just written there ({error})",
            directory.display()
        );
        return Err(precondition(message)
            .hint("keep the repository on one machine or on one shared file system, or use S3"));
    }
    Ok(sharing)
}

/// Announces `file` at `key`, and waits until all `servers` have responded or the timeout passes. Each
/// response is an error message, or empty if the server could open the file.
async fn collect_responses(
    store: &Store,
    key: &str,
    file: &Path,
    servers: &[SocketAddr],
) -> Result<BTreeMap<SocketAddr, String>, StoreError> {
    let client = store.client();
    let lease = client
        .lease_grant(LEASE_TTL_S)
        .await
        .map_err(while_doing("taking a lease"))?;
    let announcement = Op::put_with_lease(key, file.as_os_str().as_encoded_bytes(), lease.id());
    store
        .txn("probing a directory", Txn::new().then([announcement]))
        .await?;
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        sleep(POLL_INTERVAL).await;
        let listing = client
            .list(format!("{key}/"))
            .await
            .map_err(while_doing("reading a probe's answers"))?;
        let mut responses = BTreeMap::new();
        for kv in &listing.kvs {
            if let Some(server) = keys::parse_last_segment::<SocketAddr>(&kv.key) {
                responses.insert(server, String::from_utf8_lossy(&kv.value).into_owned());
            }
        }
        if servers.iter().all(|server| responses.contains_key(server)) || Instant::now() >= deadline {
            // If revoking fails, the lease expires by itself.
            let _ = lease.revoke().await;
            return Ok(responses);
        }
    }
}

/// Returns the task that responds to probes on behalf of the server at `address`.
pub fn task(store: &Store, address: SocketAddr) -> BackgroundTask {
    BackgroundTask::new(
        "directory probes",
        (store.clone(), address),
        |(store, address)| Box::pin(respond_to_probes(store, *address)),
    )
    .on_keys(&[PROBES])
}

async fn respond_to_probes(store: &Store, address: SocketAddr) -> PassResult {
    let listing = store
        .client()
        .list(PROBES)
        .await
        .map_err(while_doing("listing probes"))?;
    for kv in listing.kvs {
        // Announcements end in a UUID; responses end in an address.
        let is_announcement = keys::parse_last_segment::<Uuid>(&kv.key).is_some();
        if !is_announcement {
            continue;
        }
        let path = String::from_utf8_lossy(&kv.value).into_owned();
        let response = match tokio::fs::File::open(&path).await {
            Ok(_) => String::new(),
            Err(error) => error.to_string(),
        };

        // Respond once, and only while the probe exists. The response expires with the probe's lease.
        let response_key = format!("{}/{address}", kv.key_text());
        let txn = Txn::new()
            .when([Compare::exists(&kv.key), Compare::absent(&response_key)])
            .then([Op::put_with_lease(response_key, response, kv.lease)]);
        store.txn("answering a probe", txn).await?;
    }
    Ok(Next::Idle)
}
