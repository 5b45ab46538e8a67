//! Dry runs of changes to zones and records.
//!
//! A dry run executes the real handlers on a copy of [`App`] whose Chainfire client commits nothing.
//!
//! Normally the state task watches Chainfire, and reloads a primary zone when the zone's *head* (the entry
//! that describes its current version) changes. No watch reports a dry run's writes, so a dry run reloads its
//! own copy of the zones.

use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use axum::{extract::State, http::request::Parts};
use flashdns_nameserver::store::primary::PrimaryZones;
use futures::future::BoxFuture;
use hearth_api::{
    Json,
    dry_run::{DryRun, DryRunResult, DryRunState, DryRunner},
};
use hearth_service::error::ApiError;
use iam_client::OpContext;

use super::{app::App, primary::primary_error};

/// The IDs of the API operations that a dry run may contain.
pub(super) const OPERATIONS: &[&str] = &[
    "create_zone",
    "get_zone",
    "update_zone",
    "delete_zone",
    "change_records",
    "create_record",
    "get_record_set",
    "delete_record",
];

/// Try DNS requests
///
/// Runs requests with the caller's permissions and all their checks, and changes nothing. Operations that can be tried are
/// marked with `x-dry-run`.
#[utoipa::path(
    post, path = "/v1/dry-run/flashdns", operation_id = "dry_run_flashdns", tag = "zones",
    request_body = DryRun,
    responses((status = 200, body = DryRunResult))
)]
pub(super) async fn run(
    ctx: OpContext,
    State(app): State<App>,
    caller: Parts,
    Json(run): Json<DryRun>,
) -> Result<Json<DryRunResult>, ApiError> {
    static RUNNER: LazyLock<DryRunner<App>> = LazyLock::new(|| super::api().into_dry_runner());
    RUNNER.run(&app, &ctx, &caller, run).await.map(Json)
}

impl DryRunState for App {
    fn for_dry_run(&self) -> BoxFuture<'_, Result<Self, ApiError>> {
        Box::pin(async {
            self.load_registry().await?;
            // The receiver is dropped, so that a dry run sends no NOTIFY messages.
            let (notify_requests, _discarded) = tokio::sync::mpsc::channel(1);
            Ok(Self {
                // The zones are copied before the dry run's first read from Chainfire, so no zone is newer
                // than the head that the dry run reads.
                primaries: Arc::new(ArcSwap::new(self.primaries.load_full())),
                store: self.store.for_dry_run(),
                zone_locks: Arc::default(),
                ledger: Arc::new(self.ledger.without_accounts()),
                notify_requests,
                ..self.clone()
            })
        })
    }

    fn simulate_background_work(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async {
            for key in self.store.take_changed_keys().await {
                let follows_loaded_head = true;
                self.reload_zone(&key, follows_loaded_head).await?;
            }
            Ok(())
        })
    }
}

impl App {
    /// Reloads the zone whose head is stored at `key`, and ignores any other key. `follows_loaded_head`
    /// states that the stored head directly follows the loaded one, so only the difference needs to be read.
    pub(super) async fn reload_zone(&self, key: &[u8], follows_loaded_head: bool) -> Result<(), ApiError> {
        assert!(self.store.is_dry_run(), "only the state task publishes zones");
        let mut zones = PrimaryZones::clone(&self.primaries.load());
        zones
            .reload(
                &self.store,
                key,
                follows_loaded_head,
                &self.zones.domain,
                self.sealer.as_deref(),
            )
            .await
            .map_err(primary_error)?;
        self.primaries.store(Arc::new(zones));
        Ok(())
    }
}
