//! Bare-metal provisioning. A machine is discovered when it boots from the network, is approved by an
//! administrator, and is then installed by `kindling-installer`, which polls this server for its next action
//! and reports its progress.
//!
//! A machine is identified by its MAC address, which any host on the same link can spoof. The installer
//! therefore generates a secret at boot, and an approval applies only to the caller that presents the same
//! secret again.
//!
//! A machine has up to two records in Chainfire. Its [`MetalRecord`], keyed by MAC address, tracks the
//! installation. Its *node record*, keyed by node name, is created with its join token and tracks the join.

#[cfg(test)]
mod guard_tests;
pub(crate) mod http;
pub(crate) mod netboot;
mod record;
mod script;
mod setup;
mod store;
#[cfg(test)]
mod token_tests;

use std::sync::{Mutex, PoisonError};

use chainfire_client::{Retry, Stored};
use hearth_api::Pagination;
use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::{OpContext, ResourceRef};
use kindling_client::metal::{
    Action, BasicRegistration, Devices, HardwareInventory, InstallPlan, InstallRequest, Installation,
    InstallerCredentials, LogEntry, Mac, MetalLogPage, MetalMachine, MetalPage, Report,
};
use kindling_client::types::CreatedJoinToken;

use crate::app::{App, invalid};
use crate::config::Netboot;
use crate::join::already_joined;
use crate::record::{Stage as NodeStage, digest};
use crate::roles::Roles;
use crate::store::ABSENT_REVISION;
use record::{MetalRecord, NextAction, Stage, TransitionError};

/// Maximum number of registered machines.
const MAX_MACHINES: usize = 2000;
/// Maximum number of disks per machine.
const MAX_DISKS: usize = 64;
/// Maximum length of a text field in a hardware inventory.
const MAX_FIELD_CHARS: usize = 100;
/// Maximum size of a machine's hardware inventory, encoded as JSON.
const MAX_INVENTORY_BYTES: usize = 16 << 10;
/// Maximum number of records that registrations may write per second.
///
/// Registration is unauthenticated, and Chainfire keeps each revision for an hour. At this rate, records of
/// the maximum size use less than a third of Chainfire's quota. A waiting machine rewrites its record once a
/// minute, so `MAX_MACHINES` of them need 34 writes per second.
const MAX_REGISTRATION_WRITES_PER_S: u32 = 40;
/// Maximum length of the log in one report. A longer log is truncated at the start.
const MAX_LOG_CHARS: usize = 8000;
/// Allowed length of a machine's secret, in bytes.
const SECRET_LEN_RANGE: std::ops::RangeInclusive<usize> = 20..=100;
/// How long a machine has to boot from its disk and join.
const TOKEN_TTL_S: u64 = 24 * 3600;

/// Limits the record writes that registrations cause.
#[derive(Debug, Default)]
pub(crate) struct RegistrationLimiter(Mutex<RateWindow>);

/// The writes that were attempted in one second.
#[derive(Debug, Default)]
struct RateWindow {
    start_s: u64,
    writes: u32,
}

impl RegistrationLimiter {
    /// Counts one write and returns whether it is within the limit.
    fn try_acquire(&self, now_s: u64) -> bool {
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if window.start_s != now_s {
            *window = RateWindow {
                start_s: now_s,
                writes: 0,
            };
        }
        window.writes = window.writes.saturating_add(1);
        window.writes <= MAX_REGISTRATION_WRITES_PER_S
    }
}

/// Removes control characters other than newlines and keeps the last `max_chars` characters. The text comes from
/// unauthenticated machines and is later printed on terminals.
fn sanitize_text(text: &str, max_chars: usize) -> String {
    let printable = text.chars().filter(|c| !c.is_control() || *c == '\n');
    let printable: Vec<char> = printable.collect();
    printable
        .iter()
        .skip(printable.len().saturating_sub(max_chars))
        .collect()
}

/// Like [`sanitize_text`], for a single-line inventory field.
fn sanitize_field(text: &str) -> String {
    sanitize_text(text, MAX_FIELD_CHARS)
        .replace('\n', " ")
        .trim()
        .to_owned()
}

/// Returns the inventory with its text sanitized, or an error if it exceeds the size limits.
fn sanitize_inventory(facts: &HardwareInventory) -> Result<HardwareInventory, ApiError> {
    if facts.disks.len() > MAX_DISKS {
        return Err(invalid(format!("a machine has at most {MAX_DISKS} disks")));
    }
    let mut facts = facts.clone();
    for text in [&mut facts.model, &mut facts.serial, &mut facts.firmware] {
        *text = sanitize_field(text);
    }
    for disk in &mut facts.disks {
        for text in [&mut disk.name, &mut disk.serial, &mut disk.model] {
            *text = sanitize_field(text);
        }
    }
    if crate::store::encode_json(&facts)?.len() > MAX_INVENTORY_BYTES {
        return Err(invalid("the hardware inventory is larger than 16 KiB"));
    }
    Ok(facts)
}

fn rate_limited() -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        "too many machines are registering at once",
    )
    .hint("try again")
}

fn not_approved() -> ApiError {
    ApiError::new(
        ErrorKind::PermissionDenied,
        "this machine is not approved for installation, or its secret does not match",
    )
    .hint("boot it from the network, and approve it with `hearth metal approve`")
}

fn machine_not_found(machine: &Mac) -> ApiError {
    let message = format!("machine `{machine}` not found");
    ApiError::new(ErrorKind::NotFound, message)
        .hint("`hearth metal list` shows the machines that have booted from the network")
}

fn transition_error(machine: &Mac, refusal: &TransitionError) -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        format!("cannot update machine `{machine}`: {refusal}"),
    )
    .hint(refusal.hint())
}

impl App {
    fn netboot(&self) -> Result<&Netboot, ApiError> {
        self.config.netboot.as_ref().ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "network boot is not enabled on this node",
            )
            .hint("enable it with `hearth metal publish` on this node")
        })
    }

    /// Whether `node` has redeemed its join token. From then on it is a cluster member, and its disk must not
    /// be overwritten.
    async fn has_joined(&self, node: &Name) -> Result<bool, ApiError> {
        let stored = self.store.machine(node).await?;
        Ok(stored.is_some_and(|stored| !matches!(stored.value.stage, NodeStage::Invited { .. })))
    }

    /// Reads a machine's record, and corrects its stage: a machine that has joined counts as installed, even
    /// if its final report was lost.
    async fn corrected_metal_record(&self, machine: &Mac) -> Result<Option<Stored<MetalRecord>>, ApiError> {
        let Some(mut stored) = self.store.metal(machine).await? else {
            return Ok(None);
        };
        if let Some(plan) = stored.value.joinable_plan()
            && self.has_joined(&plan.node).await?
        {
            stored.value = stored.value.with_stage(Stage::Installed(plan.clone()));
        }
        Ok(Some(stored))
    }

    /// Whether the machine's next network boot starts the installer instead of the system on its disk.
    pub(crate) async fn starts_installer(&self, machine: &Mac) -> Result<bool, ApiError> {
        let stored = self.corrected_metal_record(machine).await?;
        Ok(stored.is_none_or(|stored| stored.value.starts_installer()))
    }

    /// Registers a machine or refreshes its record, and returns the installer's next action. `devices` is
    /// `None` for an installer that cannot apply a disk and network layout.
    async fn register(
        &self,
        registration: &BasicRegistration,
        devices: Option<&Devices>,
    ) -> Result<Action, ApiError> {
        let netboot = self.netboot()?;
        if !SECRET_LEN_RANGE.contains(&registration.secret.len()) {
            return Err(invalid("the secret must be 20 to 100 bytes long"));
        }
        let machine = &registration.machine;
        let secret_digest = digest(&registration.secret);
        let facts = sanitize_inventory(&registration.facts)?;
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let stored = self.corrected_metal_record(machine).await?;
            let revision = stored.as_ref().map_or(ABSENT_REVISION, |stored| stored.revision);
            let previous = stored.map(|stored| stored.value);
            let current = previous
                .clone()
                .unwrap_or_else(|| MetalRecord::new(facts.clone(), now_s()));
            let (mut next, next_action) = current.register(&secret_digest, facts.clone(), now_s());
            next.devices = devices.cloned();

            // Most polls change nothing, and need neither a write nor a share of the rate limit.
            let changed = previous.as_ref() != Some(&next);
            if changed && !self.registration_limiter.try_acquire(now_s()) {
                return Err(rate_limited());
            }
            let is_new_machine = previous.is_none();
            if is_new_machine && self.store.all_metal().await?.len() >= MAX_MACHINES {
                let message = format!("the limit of {MAX_MACHINES} registered machines is reached");
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint("remove some with `hearth metal forget`"));
            }
            if changed {
                let is_stored = self.store.put_metal(machine, revision, &next).await?;
                if !is_stored {
                    continue;
                }
            }

            let previous_stage = previous.as_ref().map(|previous| &previous.stage);
            if previous_stage != Some(&next.stage) {
                tracing::info!(%machine, stage = ?next.stage, "machine registered");
            }
            return Ok(to_api_action(next_action, netboot));
        }
    }

    /// Records an installer's progress report.
    pub(crate) async fn report(&self, report: &Report) -> Result<(), ApiError> {
        let machine = &report.claim.machine;
        let secret_digest = digest(&report.claim.secret);
        let entry = LogEntry {
            // `MetalRecord::report` assigns the number.
            number: 0,
            at_s: now_s(),
            step: report.step,
            outcome: report.outcome,
            log: sanitize_text(report.log.trim(), MAX_LOG_CHARS),
        };
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let stored = self
                .corrected_metal_record(machine)
                .await?
                .ok_or_else(not_approved)?;
            let next = stored
                .value
                .report(&secret_digest, entry.clone())
                .ok_or_else(not_approved)?;
            let is_stored = self
                .store
                .put_metal_with_report(machine, stored.revision, &next)
                .await?;
            if is_stored {
                tracing::info!(%machine, step = %entry.step, outcome = %entry.outcome, "installation progress");
                return Ok(());
            }
        }
    }

    /// Issues the join token for a machine that is being installed. This revokes any earlier, unused token.
    pub(crate) async fn claim_token(
        &self,
        credentials: &InstallerCredentials,
    ) -> Result<CreatedJoinToken, ApiError> {
        let stored = self
            .corrected_metal_record(&credentials.machine)
            .await?
            .ok_or_else(not_approved)?;
        let plan = stored
            .value
            .claimable_plan(&digest(&credentials.secret))
            .ok_or_else(not_approved)?;
        let actor_name = format!("machine {}", credentials.machine);
        // The approval authorizes this token. Unlike a user's token, it does not end with a user's
        // permissions.
        let creator = None;
        self.invite(Some(&plan.node), &plan.roles, TOKEN_TTL_S, &actor_name, creator)
            .await
    }

    /// Converts a record for the API, which also shows whether the machine has joined.
    async fn metal_view(&self, machine: Mac, record: MetalRecord) -> Result<MetalMachine, ApiError> {
        let joined = match record.joinable_plan() {
            Some(plan) => self.has_joined(&plan.node).await?,
            None => false,
        };
        Ok(record.into_view(machine, joined))
    }

    pub(crate) async fn list_metal(&self, ctx: &OpContext, page: &Pagination) -> Result<MetalPage, ApiError> {
        ctx.check("vmc.node.list", &ResourceRef::Root)?;
        let records = self.store.all_metal().await?.into_iter().collect();
        let (selected, next) = page.select(records, |(machine, _)| machine.to_string());
        let mut machines = vec![];
        for (machine, stored) in selected {
            machines.push(self.metal_view(machine, stored.value).await?);
        }
        Ok(MetalPage {
            machines,
            next_page_token: next.map(|token| token.to_string()),
        })
    }

    pub(crate) async fn show_metal(&self, ctx: &OpContext, machine: Mac) -> Result<MetalMachine, ApiError> {
        ctx.check("vmc.node.list", &ResourceRef::Root)?;
        let stored = self.corrected_metal_record(&machine).await?;
        let stored = stored.ok_or_else(|| machine_not_found(&machine))?;
        self.metal_view(machine, stored.value).await
    }

    pub(crate) async fn metal_log(
        &self,
        ctx: &OpContext,
        machine: &Mac,
        after: u64,
        page: &Pagination,
    ) -> Result<MetalLogPage, ApiError> {
        ctx.check("vmc.node.list", &ResourceRef::Root)?;
        let entries = self.store.metal_log(machine, after).await?;
        let (entries, next) = page.select(entries, |entry| store::log_name(entry.number));
        Ok(MetalLogPage {
            entries,
            next_page_token: next.map(|token| token.to_string()),
        })
    }

    pub(crate) async fn approve_metal(
        &self,
        ctx: &OpContext,
        machine: Mac,
        approval: &InstallRequest,
    ) -> Result<MetalMachine, ApiError> {
        ctx.check("vmc.node.update", &ResourceRef::Root)?;
        let node = &approval.node;
        let roles = Roles::parse(&approval.roles)?;
        let layout = &approval.layout;
        layout.validate().map_err(|error| invalid(error.to_string()))?;
        self.ensure_not_joined(&machine).await?;
        if self.has_joined(node).await? {
            return Err(already_joined(node));
        }

        // No other machine may have reserved the name or the address.
        for (other, stored) in self.store.all_metal().await? {
            if other != machine && stored.value.node() == Some(node) {
                return Err(ApiError::new(
                    ErrorKind::AlreadyExists,
                    format!("machine `{other}` is already approved as `{node}`"),
                )
                .hint("choose another name, withdraw that approval with `hearth metal wipe`, or use `hearth metal forget` if that machine is gone"));
            }
            if let Some(address) = layout.ip()
                && other != machine
                && stored.value.address() == Some(address)
            {
                let message = format!("machine `{other}` is already approved with the address {address}");
                return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another address"));
            }
        }

        let change = |record: &MetalRecord| record.approve(&machine, approval, &roles);
        let view = self.change_metal(machine.clone(), change).await?;
        tracing::info!(machine = %view.machine, %node, by = ctx.actor().name(), "machine approved");
        Ok(view)
    }

    /// Withdraws an approval. If the installer has written to the disks, they are erased at the next network
    /// boot.
    pub(crate) async fn wipe_metal(&self, ctx: &OpContext, machine: Mac) -> Result<MetalMachine, ApiError> {
        ctx.check("vmc.node.update", &ResourceRef::Root)?;
        self.revoke_join_token(&machine).await?;
        let view = self.change_metal(machine, MetalRecord::wipe).await?;
        tracing::info!(machine = %view.machine, by = ctx.actor().name(), state = ?view.state, "approval withdrawn");
        Ok(view)
    }

    /// Fails if the machine is unknown or has joined the cluster.
    async fn ensure_not_joined(&self, machine: &Mac) -> Result<(), ApiError> {
        let stored = self.store.metal(machine).await?;
        let stored = stored.ok_or_else(|| machine_not_found(machine))?;
        if let Some(plan) = stored.value.joinable_plan()
            && self.has_joined(&plan.node).await?
        {
            let message = format!("machine `{machine}` is in the cluster as node `{}`", plan.node);
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint(format!("remove it first: `hearth node remove {}`", plan.node)));
        }
        Ok(())
    }

    /// Revokes the machine's unused join token, so that it cannot join with a disk that is about to be
    /// erased. Fails if the machine has already joined.
    async fn revoke_join_token(&self, machine: &Mac) -> Result<(), ApiError> {
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            self.ensure_not_joined(machine).await?;
            let stored = self.store.metal(machine).await?;
            let Some(plan) = stored.as_ref().and_then(|stored| stored.value.joinable_plan()) else {
                return Ok(());
            };
            let Some(node_record) = self.store.machine(&plan.node).await? else {
                return Ok(());
            };
            let is_token_unused = matches!(node_record.value.stage, NodeStage::Invited { .. });
            if !is_token_unused {
                // The machine has joined since the check above, which will fail on the next attempt.
                continue;
            }
            // The removal is conditional on the node record's revision. A concurrent join changes that
            // record, so the removal fails and the next attempt sees that the machine has joined.
            let is_removed = self.store.remove(&plan.node, &node_record).await?;
            if is_removed {
                return Ok(());
            }
        }
    }

    /// Applies an administrator's decision, `change`, to the machine's record. Retries on a conflicting
    /// write.
    ///
    /// Chainfire's cluster ID is stored with the decision. Restoring a backup changes that ID, so a decision
    /// that comes back from a backup is recognized and ignored, instead of overwriting disks again.
    async fn change_metal(
        &self,
        machine: Mac,
        change: impl Fn(&MetalRecord) -> Result<MetalRecord, TransitionError>,
    ) -> Result<MetalMachine, ApiError> {
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let stored = self.store.metal(&machine).await?;
            let stored = stored.ok_or_else(|| machine_not_found(&machine))?;
            let mut next = change(&stored.value).map_err(|refusal| transition_error(&machine, &refusal))?;
            next.decision_cluster_id = Some(self.store.cluster_id().await?);
            if self.store.put_metal(&machine, stored.revision, &next).await? {
                return self.metal_view(machine, next).await;
            }
        }
    }

    pub(crate) async fn forget_metal(&self, ctx: &OpContext, machine: &Mac) -> Result<(), ApiError> {
        ctx.check("vmc.node.update", &ResourceRef::Root)?;
        self.ensure_not_joined(machine).await?;
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let stored = self.store.metal(machine).await?;
            let stored = stored.ok_or_else(|| machine_not_found(machine))?;
            if self.store.forget_metal(machine, stored.revision).await? {
                return Ok(());
            }
        }
    }
}

fn to_api_action(next_action: NextAction, netboot: &Netboot) -> Action {
    match next_action {
        NextAction::Wait => Action::Wait,
        NextAction::Leave => Action::Leave,
        NextAction::Erase(disks) => Action::Erase(disks),
        NextAction::Install(plan) => Action::Install(Installation {
            order: InstallPlan {
                wipe: plan.may_wipe(),
                node: plan.node,
                disk: plan.disk,
                artifacts: format!("http://{}/artifacts", netboot.listen),
                key: netboot.key.clone(),
                kernel_args: netboot.kernel_args.clone(),
            },
            layout: plan.layout,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_removed_from_machine_text() {
        assert_eq!(sanitize_text("a\u{1b}[31mb\r\nc\u{7f}", 100), "a[31mb\nc");
        assert_eq!(sanitize_text("0123456789", 4), "6789");
        let facts = HardwareInventory {
            model: " Maker\n\u{1b}c Model ".into(),
            ..HardwareInventory::default()
        };
        assert_eq!(sanitize_inventory(&facts).unwrap().model, "Maker c Model");
    }

    #[test]
    fn registration_writes_are_limited_per_second() {
        let limiter = RegistrationLimiter::default();
        let allowed = |now_s| (0..1000).filter(|_| limiter.try_acquire(now_s)).count();
        // Of 1000 attempts in each of two seconds, `MAX_REGISTRATION_WRITES_PER_S` succeed.
        assert_eq!([allowed(1), allowed(2)], [40, 40]);
    }
}
