//! Key rotation: replaces the seal key, token signing key and CA, which a removed control-plane machine may
//! still hold. The seal key encrypts the secrets in the store.
//!
//! ```text
//!  idle ──> distributing the seal key ──all have it──> activating it ──all seal with it──> resealing
//!    ^                                                                                        │ new token signing key
//!    └──no process trusts an old CA── replacing the CA (prepare, activate, retire) <──────────┘
//! ```
//!
//! The seal key is replaced first, so that the other new keys are never stored under the old one. Any server
//! may take the next step when it is due. Each step is guarded by the revision of the rotation record, so
//! only one server takes it, and a rotation continues after any crash.
//!
//! Two kinds of reports in the store show the progress. Each control-plane machine, or *key holder*, reports
//! which seal key it has. Each process reports its certificate's issuer and the CAs that it trusts.

mod steps;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chainfire_client::Retry;
use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::machines::PeerNames;
use iam_client::wire::rotation::{RotationPhase, RotationRequest, RotationStatus, SealKeyring};
use iam_client::{OpContext, ResourceRef};

use super::authorities::ROTATE_ACTION;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::policy::checks::check_unless_service;
use crate::state::key_files::{KeyFiles, LOCAL_MACHINE};
use crate::store::records::VERSION;
use crate::store::rotation_records::{KEY_HOLDERS, KeyHolderRecord, ROTATION_KEY, RotationRecord};
use crate::store::trust_records::CERTIFICATE_HOLDERS;
use crate::store::{Commit, StoreError};

/// The service identity of the Aegis servers, which hold the keys.
pub(crate) const AEGIS_IDENTITY: &str = "service/aegis";

/// Returns the machine in a certificate report's key (`MACHINE/IDENTITY/PROCESS`), if the identity is
/// Aegis's.
fn aegis_machine(report_key: &str) -> Option<&str> {
    let (machine, rest) = report_key
        .trim_start_matches(CERTIFICATE_HOLDERS)
        .split_once('/')?;
    // Require a slash after the identity, so that a longer identity with the same prefix does not match.
    let after_identity = rest.strip_prefix(AEGIS_IDENTITY)?;
    if after_identity.starts_with('/') {
        Some(machine)
    } else {
        None
    }
}

impl Aegis {
    /// Sets the location of this node's key files.
    pub fn set_key_files(&self, files: KeyFiles) {
        self.inner.key_files.get_or_init(|| files);
    }

    pub(crate) fn removed_machines(&self) -> Result<BTreeSet<String>, ApiError> {
        match self.inner.key_files.get() {
            Some(files) => files.removed_machines(),
            None => Ok(BTreeSet::new()),
        }
    }

    /// Returns whether a machine name is still in use.
    ///
    /// The machine of a single-machine cluster is called `LOCAL_MACHINE`. It is renamed when the cluster is
    /// configured for several machines, and again when that is undone. Reports under the former name are
    /// obsolete.
    pub(crate) fn is_member(&self, machine: &str, removed: &BTreeSet<String>) -> bool {
        if removed.contains(machine) {
            return false;
        }
        let Some(files) = self.inner.key_files.get() else {
            return true;
        };
        let is_single_machine_cluster = files.machine() == LOCAL_MACHINE;
        let is_single_machine_name = machine == LOCAL_MACHINE;
        is_single_machine_name == is_single_machine_cluster
    }

    /// Records a joining machine as a key holder. This must happen before the machine can fetch the seal key.
    pub(crate) async fn record_key_holder(&self, machine: &str) -> Result<(), StoreError> {
        let key = format!("{KEY_HOLDERS}{machine}");
        let record = KeyHolderRecord {
            v: VERSION,
            ..KeyHolderRecord::default()
        };
        let commit = Commit::default().guard_absent(&key).put(&key, &record);
        match self.store().commit(commit).await {
            // A conflict means that the machine is already recorded.
            Ok(_) | Err(StoreError::Conflict) => Ok(()),
            Err(other) => Err(other),
        }
    }

    /// Returns every machine that has ever held the keys. Machines that ran older builds have no record, and
    /// are identified by their certificate reports.
    async fn key_holders(&self) -> Result<BTreeMap<String, KeyHolderRecord>, StoreError> {
        let mut holders = KeyHolderRecord::list(self.store()).await?;
        for stored in self.store().list(CERTIFICATE_HOLDERS).await? {
            if let Some(machine) = aegis_machine(&stored.key) {
                holders.entry(machine.to_owned()).or_default();
            }
        }
        Ok(holders)
    }

    /// Returns the machines that have held the keys and were then removed from the cluster.
    async fn removed_key_holders(&self) -> Result<BTreeSet<String>, ApiError> {
        let mut removed = self.removed_machines()?;
        if !removed.is_empty() {
            let holders = self.key_holders().await?;
            removed.retain(|machine| holders.contains_key(machine));
        }
        Ok(removed)
    }

    /// Adds the next rotation state to `commit`, guarded by the `revision` at which the current state was
    /// read. The commit becomes a policy change, so that it wakes every server.
    async fn with_rotation(
        &self,
        commit: Commit,
        next: &RotationRecord,
        revision: i64,
    ) -> Result<Commit, StoreError> {
        let next = RotationRecord {
            v: VERSION,
            since_ms: now_ms(),
            ..next.clone()
        };
        self.with_policy_bump(commit.guard(ROTATION_KEY, revision).put(ROTATION_KEY, &next))
            .await
    }

    async fn rotation_status(&self, rotation: &RotationRecord) -> Result<RotationStatus, ApiError> {
        let mut status = RotationStatus::default();
        status.phase = rotation.phase;
        status.waiting_for = self.rotation_blockers(rotation).await?;
        // A removed machine has valid keys until a completed rotation has locked it out.
        let removed = self.removed_key_holders().await?;
        status.exposed_to = removed.difference(&rotation.locked_out).cloned().collect();
        Ok(status)
    }

    /// Returns the state of the key rotation. Requires `iam.authority.get`, except for services, which read
    /// it for health checks.
    pub async fn key_rotation(&self, context: &OpContext) -> Result<RotationStatus, ApiError> {
        check_unless_service(context, "iam.authority.get")?;
        let (rotation, _) = RotationRecord::read(self.store()).await?;
        self.rotation_status(&rotation).await
    }

    /// Fails if a control-plane machine has not run this release yet. The rotation could not finish without
    /// that machine, and starting it would already prevent a rollback.
    async fn refuse_older_servers(&self) -> Result<(), ApiError> {
        let mut outdated = self.member_reports().await?;
        // In a cluster of several machines, this release always reports a URL. A machine without one has
        // therefore run only older releases.
        outdated.retain(|machine, holder| machine != LOCAL_MACHINE && holder.url.is_none());
        if outdated.is_empty() {
            return Ok(());
        }
        let message = format!(
            "these control-plane machines have not run this release of Aegis: {}",
            Vec::from_iter(outdated.into_keys()).join(", ")
        );
        Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("upgrade, start or remove them first"))
    }

    /// Returns whether the request is the last step of a node's removal, which PlasmaVMC takes without the
    /// permissions. It may only lock out machines that are already removed, so it may not use `force`.
    async fn completes_node_removal(
        &self,
        context: &OpContext,
        request: &RotationRequest,
        rotation: &RotationRecord,
    ) -> Result<bool, ApiError> {
        if !context.actor().is_service("plasmavmc") || request.force {
            return Ok(false);
        }
        if rotation.phase != RotationPhase::Idle {
            return Ok(true);
        }
        let status = self.rotation_status(rotation).await?;
        Ok(!status.exposed_to.is_empty())
    }

    /// Starts a key rotation. If one is already in progress, it continues.
    ///
    /// # Errors
    /// 403 if the caller lacks permission; 412 during a rolling upgrade.
    pub async fn rotate_keys(
        &self,
        context: &OpContext,
        request: &RotationRequest,
    ) -> Result<RotationStatus, ApiError> {
        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let (mut rotation, revision) = RotationRecord::read(self.store()).await?;
            if !self.completes_node_removal(context, request, &rotation).await? {
                context.check(ROTATE_ACTION, &ResourceRef::Root)?;
                context.check("iam.signingkey.rotate", &ResourceRef::Root)?;
            }
            if rotation.phase == RotationPhase::Idle {
                self.refuse_older_servers().await?;
                rotation.force = false;
                rotation.phase = RotationPhase::DistributingSealKey;
                // The next call of `advance_key_rotation` creates the key.
                rotation.seal_key = None;
                rotation.removed.extend(self.removed_key_holders().await?);
            }
            // A repeated request can turn `force` on for the rotation in progress, but not off.
            rotation.force |= request.force;
            let commit = self.with_rotation(Commit::default(), &rotation, revision).await?;
            let audited = commit.audit(
                &AuditActor::from_context(context),
                ROTATE_ACTION,
                "key-rotation",
                "requested",
            );
            match self.commit(audited).await {
                Ok(_) => return self.rotation_status(&rotation).await,
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
    }

    /// Returns this node's seal keys. Only the Aegis server of a current control-plane machine may call this.
    pub async fn seal_keyring(
        &self,
        context: &OpContext,
        names: &PeerNames,
    ) -> Result<SealKeyring, ApiError> {
        let machine = names.machine().unwrap_or_default();
        if !context.actor().is_service("aegis") || !self.member_reports().await?.contains_key(machine) {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "only the Aegis of a control-plane machine may read the seal keys",
            ));
        }
        let audited = Commit::default().audit(
            &AuditActor::from_context(context),
            "sealkey.read",
            "key-rotation",
            machine,
        );
        self.commit(audited).await?;
        let mut response = SealKeyring::default();
        response.keyring = STANDARD.encode(self.inner.sealer.keyring().to_bytes());
        Ok(response)
    }
}
