//! Stores the rollout in Chainfire.

use chainfire_client::{Compare, Stored, Table, TableError, Txn};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::Format;
use kindling_client::rollout::Rollout;

use super::record::{RolloutRecord, VERSION};
use crate::store::{NO_LEASE, Store};

const FORMAT: Format = Format::new("the record of a rollout", VERSION);
const PREFIX: &str = "/kindling/v1/rollouts/";
/// The name of the only record.
pub(super) const CURRENT: &str = "current";
/// The election of the driver. The value is its node's name.
pub(super) const DRIVER_KEY: &str = "/kindling/v1/rollout-driver";

pub(super) fn table(store: &Store) -> Table<RolloutRecord> {
    Table::new(store.client(), PREFIX).versioned(FORMAT, "v")
}

pub(super) async fn load(store: &Store) -> Result<Option<Stored<RolloutRecord>>, ApiError> {
    Ok(table(store).get(CURRENT).await?)
}

/// Stores `record` if the stored one still has `revision`, and `guard` holds. Returns whether it did.
pub(super) async fn replace(
    store: &Store,
    revision: i64,
    record: &RolloutRecord,
    guard: Option<Compare>,
) -> Result<bool, ApiError> {
    let table = table(store);
    let txn = Txn::new()
        .when([table.unchanged(CURRENT, revision)].into_iter().chain(guard))
        .then([table.put_op(CURRENT, record, NO_LEASE)?]);
    match store.client().txn(txn).await {
        Ok(outcome) => Ok(outcome.succeeded),
        Err(chainfire_client::Error::UnknownOutcome { .. }) => {
            Ok(load(store).await?.is_some_and(|stored| stored.value == *record))
        }
        Err(error) => Err(TableError::from(error).into()),
    }
}

pub(super) async fn view(store: &Store, record: &RolloutRecord) -> Result<Rollout, ApiError> {
    if !record.is_running() {
        return Ok(record.view(None));
    }
    let driver = store.client().get(DRIVER_KEY).await.map_err(TableError::from)?;
    Ok(record.view(driver.map(|kv| String::from_utf8_lossy(&kv.value).into_owned())))
}

pub(super) fn busy_error(record: &RolloutRecord) -> ApiError {
    let message = format!(
        "the {} to {}, which `{}` has started, is still running",
        record.kind.noun(),
        record.target,
        record.actor
    );
    ApiError::new(ErrorKind::Conflict, message)
        .hint("wait with `hearth cluster rollout follow`, or stop it with `hearth cluster rollout cancel`")
}

/// Fails while a rollout is running, so that no second machine is restarted beside the rollout's.
pub(crate) async fn ensure_no_rollout(store: &Store) -> Result<(), ApiError> {
    match load(store).await? {
        Some(stored) if stored.value.blocks_others() => Err(busy_error(&stored.value)),
        _ => Ok(()),
    }
}
