//! The DNSSEC key rollover task. Every server runs it; compare-and-swap ensures that each step is applied once.

use std::{sync::Arc, time::Duration};

use chainfire_client::{Client, Compare, Op, Txn};
use flashdns_core::{
    DnsName,
    dnssec::roll::{Step, Timing},
};
use hearth_seal::Sealer;
use hearth_service::tasks::{TaskError, Tasks, chain};

use crate::clock::Clock;
use crate::store::dnssec::{DnssecError, PREFIX, StoredZone, key, parse_key};

/// How often each server checks for due steps. Keys live for days, so a minute is precise enough.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of steps per zone and poll. The rest run at the next poll.
const MAX_STEPS: usize = 8;

/// Advances key rollovers until shutdown.
#[hearth_service::boxed]
pub async fn run(
    client: Client,
    sealer: Arc<Sealer>,
    clock: Clock,
    timing: Timing,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let mut clock_changes = clock.subscribe();
    loop {
        if let Err(error) = advance_all(&client, &sealer, &clock, &timing).await {
            tracing::debug!(error = %chain(&*error), "the keys of signed zones cannot be looked after");
        }
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            _ = clock_changes.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Applies the due rollover steps in all zones.
pub(crate) async fn advance_all(
    client: &Client,
    sealer: &Sealer,
    clock: &Clock,
    timing: &Timing,
) -> Result<(), TaskError> {
    for kv in client.list(PREFIX).await?.kvs {
        // Skip unreadable entries. The watch reports them.
        let (Some(zone), Ok(mut stored)) = (parse_key(&kv.key), StoredZone::parse(&kv.value)) else {
            continue;
        };
        let Some(change) = advance(&zone, &mut stored, sealer, clock.now_s(), timing)? else {
            continue;
        };
        let op = match change {
            Change::Put => Op::put(key(&zone), stored.value()?),
            Change::Delete => Op::delete(key(&zone)),
        };
        let unchanged = Compare::mod_revision(key(&zone)).equal(kv.mod_revision);
        // A failed comparison is harmless: another server applied the same step, or the next poll does.
        client.txn(Txn::new().when([unchanged]).then([op])).await?;
    }
    Ok(())
}

/// How the stored key set must be written after [`advance`].
pub enum Change {
    Put,
    Delete,
}

/// Applies the due rollover steps of one zone to `stored`. Returns `None` if no step is due.
pub fn advance(
    zone: &DnsName,
    stored: &mut StoredZone,
    sealer: &Sealer,
    now_s: u64,
    timing: &Timing,
) -> Result<Option<Change>, DnssecError> {
    let mut keys = stored.keys();
    let mut change = None;
    for _ in 0..MAX_STEPS {
        let Some(step) = keys.next(now_s, timing) else {
            break;
        };
        tracing::info!(%zone, ?step, "DNSSEC key rollover step");
        let new_key_tag = match step {
            Step::Unsign => return Ok(Some(Change::Delete)),
            Step::Make(role) => Some(stored.generate_key(zone, role, sealer)?),
            _ => None,
        };
        keys.apply(step, new_key_tag, now_s);
        change = Some(Change::Put);
    }
    stored.set_keys(&keys);
    Ok(change)
}
