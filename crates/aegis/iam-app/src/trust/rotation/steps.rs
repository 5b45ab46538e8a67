//! The steps of a key rotation, and the machines or processes that each step waits for.
//!
//! The seal key encrypts the secrets in the store. A new one is distributed to every control-plane machine,
//! activated, and used to encrypt ("reseal") the existing records. Then the token signing key and the CA are
//! replaced.
//!
//! `rotation_revision` is always the revision at which the rotation record was read. Each step's commit is
//! guarded by it, so that only one server takes the step.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use iam_client::certs::FIRST_REPORT_TIMEOUT;
use iam_client::wire::rotation::RotationPhase;
use iam_client::wire::{AuthorityChange, AuthorityStep};

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::crypto::random_bytes;
use crate::state::key_files::{KeyFiles, key_id};
use crate::store::rotation_records::{KEY_HOLDERS, KeyHolderRecord, RotationRecord};
use crate::store::trust_records::AuthoritiesRecord;
use crate::store::{Commit, MAX_PAGE_RECORDS, SECRET_PREFIX, StoreError};
use crate::trust::authorities::ROTATE_ACTION;

/// How long a forced step still waits. This is ample time for every running process to catch up.
const FORCE_AFTER_MS: u64 = 120_000;
/// Number of secrets that are read and decrypted at a time.
const RESEAL_PAGE_RECORDS: usize = MAX_PAGE_RECORDS / 10;

/// Returns the next step of the CA replacement, or `None` if it is complete.
///
/// `old_authorities` lists the CAs that the rotation must retire. If an administrator began a replacement
/// before the rotation, that replacement is finished first. Its new CA is on the list too, so a second
/// replacement follows.
fn next_ca_step(rotation: &RotationRecord, authorities: &AuthoritiesRecord) -> Option<AuthorityStep> {
    if authorities.next.is_some() {
        Some(AuthorityStep::Activate)
    } else if authorities.previous.is_some() {
        Some(AuthorityStep::Retire)
    } else if rotation.old_authorities.contains(&authorities.signing.name) {
        Some(AuthorityStep::Prepare)
    } else {
        None
    }
}

impl Aegis {
    /// Returns the reports of the current control-plane machines.
    pub(super) async fn member_reports(&self) -> Result<BTreeMap<String, KeyHolderRecord>, ApiError> {
        let mut holders = self.key_holders().await?;
        let removed = self.removed_machines()?;
        holders.retain(|machine, _| self.is_member(machine, &removed));
        Ok(holders)
    }

    /// Returns the machines or processes that the next step waits for.
    pub(super) async fn rotation_blockers(&self, rotation: &RotationRecord) -> Result<Vec<String>, ApiError> {
        match rotation.phase {
            RotationPhase::DistributingSealKey | RotationPhase::ActivatingSealKey => {
                let must_be_active = rotation.phase == RotationPhase::ActivatingSealKey;
                let mut blockers = Vec::new();
                for (machine, report) in self.member_reports().await? {
                    let lacks_key = !rotation.is_stored_by(&report);
                    let lacks_activation = must_be_active && !report.is_active;
                    if lacks_key || lacks_activation {
                        blockers.push(machine);
                    }
                }
                Ok(blockers)
            }
            RotationPhase::ReplacingCa => {
                let (authorities, _) = self.authorities_record().await?;
                self.blocking_processes(rotation, &authorities).await
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the processes that the next CA step would lock out or, after the last step, those that still
    /// trust an old CA.
    async fn blocking_processes(
        &self,
        rotation: &RotationRecord,
        authorities: &AuthoritiesRecord,
    ) -> Result<Vec<String>, ApiError> {
        if next_ca_step(rotation, authorities).is_some() {
            return self.lagging_processes(authorities).await;
        }
        let is_old_ca = |name: &String| rotation.old_authorities.contains(name);
        self.processes_where(|holder| holder.trusted.iter().any(is_old_ca))
            .await
    }

    /// Updates this server's key files, and takes the next rotation step if it is due. Returns whether a
    /// rotation is in progress.
    ///
    /// # Errors
    /// 409 if another server took the step first. Also fails if the store or the key files are unusable.
    pub async fn advance_key_rotation(&self) -> Result<bool, ApiError> {
        let (mut rotation, rotation_revision) = RotationRecord::read(self.store()).await?;
        let Some(files) = self.inner.key_files.get() else {
            return Ok(false);
        };
        files.sync(self.store()).await?;
        if rotation.phase == RotationPhase::Idle {
            return Ok(false);
        }

        let removed = self.removed_key_holders().await?;
        let is_key_missing = rotation.phase == RotationPhase::DistributingSealKey
            && !self.has_any_member_stored_key(&rotation).await?;
        // A machine that is removed during the rotation may already have the new keys, so the rotation
        // restarts.
        let has_newly_removed_machine = !removed.is_subset(&rotation.removed);
        if is_key_missing || has_newly_removed_machine {
            rotation.removed.extend(removed);
            self.create_seal_key(files, rotation, rotation_revision).await?;
        } else if rotation.phase == RotationPhase::ReplacingCa {
            // The previous phase replaced the token signing key. Load the new one.
            self.sync_signing_keys().await?;
            self.advance_ca_replacement(rotation, rotation_revision).await?;
        } else if self.rotation_blockers(&rotation).await?.is_empty() {
            self.finish_seal_phase(rotation, rotation_revision).await?;
        }
        Ok(true)
    }

    /// Returns whether any machine has the rotation's key. None has if the rotation has just been requested,
    /// or if a crash has lost the key.
    async fn has_any_member_stored_key(&self, rotation: &RotationRecord) -> Result<bool, ApiError> {
        let reports = self.member_reports().await?;
        Ok(reports.values().any(|report| rotation.is_stored_by(report)))
    }

    /// Stores `next` as the state of the rotation, in one transaction with `commit` and an audit record.
    async fn commit_step(
        &self,
        commit: Commit,
        next: &RotationRecord,
        rotation_revision: i64,
        description: &str,
    ) -> Result<(), ApiError> {
        let commit = self.with_rotation(commit, next, rotation_revision).await?;
        self.commit(commit.audit(&AuditActor::system(), ROTATE_ACTION, "key-rotation", description))
            .await?;
        tracing::info!(step = description, "the key rotation has advanced");
        Ok(())
    }

    /// Creates a new seal key, and starts the rotation from its first phase.
    ///
    /// The key's ID is committed before the key is written to disk, so that only one server's key wins. A
    /// crash between the two loses the key. The machine then reports that it lacks the key, and a further key
    /// is created. No data is lost, because nothing is sealed with a key until every machine has it on disk.
    async fn create_seal_key(
        &self,
        files: &KeyFiles,
        mut rotation: RotationRecord,
        rotation_revision: i64,
    ) -> Result<(), ApiError> {
        files.check_writable()?;
        let key = random_bytes()?;
        rotation.phase = RotationPhase::DistributingSealKey;
        rotation.seal_key = Some(key_id(&key));
        let is_active = false;
        let report = files.report(rotation.seal_key.clone(), is_active);
        let commit = Commit::default().put(format!("{KEY_HOLDERS}{}", files.machine()), &report);
        self.commit_step(commit, &rotation, rotation_revision, "created a seal key")
            .await?;
        files.add(key)
    }

    /// Moves on from one of the three phases that concern the seal key.
    async fn finish_seal_phase(
        &self,
        mut rotation: RotationRecord,
        rotation_revision: i64,
    ) -> Result<(), ApiError> {
        let description = match rotation.phase {
            RotationPhase::DistributingSealKey => {
                rotation.phase = RotationPhase::ActivatingSealKey;
                "distributed the seal key"
            }
            RotationPhase::ActivatingSealKey => {
                rotation.phase = RotationPhase::Resealing;
                "activated the seal key"
            }
            // `Resealing`. The caller handles the other phases.
            _ => {
                return self
                    .reseal_and_replace_signing_key(rotation, rotation_revision)
                    .await;
            }
        };
        self.commit_step(Commit::default(), &rotation, rotation_revision, description)
            .await
    }

    /// Carries out the `Resealing` phase, and moves on to replacing the CA.
    async fn reseal_and_replace_signing_key(
        &self,
        mut rotation: RotationRecord,
        rotation_revision: i64,
    ) -> Result<(), ApiError> {
        self.reseal(rotation_revision).await?;
        // The keys of all existing CAs were stored under the old seal key, so these CAs must be retired.
        let (authorities, _) = self.authorities_record().await?;
        rotation.old_authorities = authorities
            .all()
            .map(|authority| authority.name.clone())
            .collect();
        let commit = self.plan_immediate_signing_key().await?;
        rotation.phase = RotationPhase::ReplacingCa;
        self.commit_step(
            commit,
            &rotation,
            rotation_revision,
            "replaced the token signing key",
        )
        .await
    }

    /// Returns the writes that replace the token signing key with no grace period for the old one.
    async fn plan_immediate_signing_key(&self) -> Result<Commit, ApiError> {
        let (stored, root) = self.root_record().await?;
        let at_once = true;
        let (_, commit) = self.plan_signing_key(stored.mod_revision, root, at_once)?;
        Ok(commit)
    }

    /// Encrypts the stored secrets with the new seal key.
    ///
    /// Every server has used that key since `rotation_revision`, when this phase began, so only older records
    /// are rewritten. A conflict is ignored, because the record has then been rewritten or deleted by someone
    /// else.
    async fn reseal(&self, rotation_revision: i64) -> Result<(), StoreError> {
        let mut start_key = SECRET_PREFIX.to_owned();
        loop {
            let mut page = self
                .store()
                .list_from(SECRET_PREFIX, &start_key, RESEAL_PAGE_RECORDS)
                .await?;
            let Some(last) = page.last() else { return Ok(()) };
            // The smallest key after the last one.
            start_key = format!("{}\0", last.key);
            page.retain(|stored| stored.mod_revision < rotation_revision);
            for stored in page {
                let mut commit = Commit::default().guard(&stored.key, stored.mod_revision);
                // The value is written unchanged. The store encrypts it with the active key.
                commit.puts.push((stored.key, stored.value));
                match self.store().commit(commit).await {
                    Ok(_) | Err(StoreError::Conflict) => {}
                    Err(other) => return Err(other),
                }
            }
        }
    }

    /// Takes the next step of the CA replacement if it is due. After the last step, completes the rotation.
    async fn advance_ca_replacement(
        &self,
        mut rotation: RotationRecord,
        rotation_revision: i64,
    ) -> Result<(), ApiError> {
        let (authorities, authorities_revision) = self.authorities_record().await?;
        let waited_ms = now_ms().abs_diff(rotation.since_ms);
        let force = rotation.force && waited_ms >= FORCE_AFTER_MS;
        if !force {
            let blockers = self.blocking_processes(&rotation, &authorities).await?;
            if !blockers.is_empty() {
                return Ok(());
            }
        }

        let Some(step) = next_ca_step(&rotation, &authorities) else {
            rotation.phase = RotationPhase::Idle;
            // The machines that were removed before this point now hold no valid keys.
            rotation.locked_out = rotation.removed.clone();
            return self
                .commit_step(Commit::default(), &rotation, rotation_revision, "completed")
                .await;
        };

        // Aegis does not know of a newly started process until its first report. Activating the new CA before
        // that could lock the process out.
        let may_lack_reports = Duration::from_millis(waited_ms) < FIRST_REPORT_TIMEOUT;
        if matches!(step, AuthorityStep::Activate) && may_lack_reports {
            return Ok(());
        }

        // Rewriting the rotation record restarts the waiting time for the following step.
        let commit = self
            .with_rotation(Commit::default(), &rotation, rotation_revision)
            .await?;
        self.step_authority(
            authorities,
            authorities_revision,
            &AuthorityChange { step, force },
            commit,
            &AuditActor::system(),
        )
        .await?;
        Ok(())
    }
}
