//! The certificate authority and its rotation.
//!
//! ```text
//!  prepare ──all trust both──> activate ──all hold certificates of the new one──> retire
//! ```
//!
//! Every process reports which CAs it trusts and which one issued its certificate (`iam_client::certs`). A
//! step waits for all processes instead of for a fixed time, because a node that is powered off would
//! otherwise be locked out permanently. A process that is not ready for the next step is *lagging*.
//!
//! A process's report is a `CertificateHolderRecord`, stored under `MACHINE/IDENTITY/PROCESS`. A CA's private
//! key is stored *sealed*, that is, encrypted with the cluster's seal key.

use std::time::SystemTime;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::machines::PeerNames;
use hearth_service::pki::Authority;
use iam_client::wire::{Authorities, AuthorityChange, AuthorityStep, CertificateStatus, TrustBundle};
use iam_client::{OpContext, ResourceRef};

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::{SetupError, invalid};
use crate::mutate::WithRevision;
use crate::seal::{SealError, Sealed, Sealer};
use crate::state::key_files::LOCAL_MACHINE;
use crate::store::records::VERSION;
use crate::store::trust_records::{
    AUTHORITIES_KEY, AuthoritiesRecord, AuthorityRecord, CERTIFICATE_HOLDERS, CertificateHolderRecord,
};
use crate::store::{ABSENT_REVISION, Commit};

pub(crate) const ROTATE_ACTION: &str = "iam.authority.rotate";
/// The purpose label with which CA private keys are sealed.
pub(crate) const CA_KEY_PURPOSE: &str = "CA key";
/// Maximum number of processes tracked per identity and node.
const MAX_PROCESSES: usize = 16;
/// Maximum number of CAs that a process can report as trusted.
const MAX_TRUSTED_CAS: usize = 8;
/// Maximum length of a process or CA name.
const MAX_NAME_BYTES: usize = 128;
/// Maximum number of process records that one forced step deletes. A transaction is limited to 128
/// operations.
pub(crate) const MAX_EVICTED_PROCESSES: usize = 100;

pub(crate) fn seal_authority(sealer: &Sealer, authority: &Authority) -> Result<AuthorityRecord, SealError> {
    Ok(AuthorityRecord {
        name: authority.name().to_owned(),
        cert: authority.cert_pem().to_owned(),
        key: Sealed::new(sealer, CA_KEY_PURPOSE, authority.key_pem().as_bytes())?,
        chain: authority.chain_pem().to_owned(),
    })
}

pub(crate) fn unseal_authority(
    sealer: &Sealer,
    cert_pem: &str,
    key: &Sealed,
) -> Result<Authority, SetupError> {
    let key =
        String::from_utf8(key.open(sealer, CA_KEY_PURPOSE)?).map_err(|_| SealError::Open(CA_KEY_PURPOSE))?;
    Ok(Authority::load(cert_pem, &key)?)
}

impl AuthorityRecord {
    fn unseal(&self, sealer: &Sealer) -> Result<Authority, SetupError> {
        Ok(unseal_authority(sealer, &self.cert, &self.key)?.with_chain(&self.chain))
    }
}

impl AuthoritiesRecord {
    /// Returns a record with a single CA and no rotation in progress.
    pub(crate) const fn only(signing: AuthorityRecord) -> Self {
        Self {
            v: VERSION,
            signing,
            next: None,
            previous: None,
        }
    }

    /// The trusted CAs, oldest first.
    pub(crate) fn all(&self) -> impl Iterator<Item = &AuthorityRecord> {
        self.previous.iter().chain([&self.signing]).chain(&self.next)
    }

    fn bundle(&self) -> TrustBundle {
        TrustBundle {
            certificates: self.all().map(|authority| authority.cert.as_str()).collect(),
            signing: self.signing.name.clone(),
            next: self.next.as_ref().map(|authority| authority.name.clone()),
            previous: self.previous.as_ref().map(|authority| authority.name.clone()),
        }
    }

    /// Returns whether the next step would lock the process out: it does not trust the next CA yet, or its
    /// certificate is not from the signing CA.
    fn would_lock_out(&self, holder: &CertificateHolderRecord) -> bool {
        let lacks_next_ca = self
            .next
            .as_ref()
            .is_some_and(|next| !holder.trusted.contains(&next.name));
        let has_old_certificate = self.previous.is_some() && holder.issuer != self.signing.name;
        lacks_next_ca || has_old_certificate
    }
}

impl Aegis {
    /// Returns the CA record and the revision of its last change. No record is stored before the first
    /// rotation, so until then this returns the cluster's initial CA and `ABSENT_REVISION`.
    pub(crate) async fn authorities_record(&self) -> Result<(AuthoritiesRecord, i64), ApiError> {
        if let Some(stored) = self.store().get(AUTHORITIES_KEY).await? {
            return Ok((stored.read()?, stored.mod_revision));
        }
        let first = self.inner.first_authority.clone().ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "Chainfire has no key for any CA that this node trusts",
            )
            .hint("restore a backup that was made after the CA was rotated")
        })?;
        Ok((AuthoritiesRecord::only(first), ABSENT_REVISION))
    }

    /// Returns the CA that currently signs, and the bundle of all trusted CAs.
    pub async fn signing_authority(&self) -> Result<(Authority, TrustBundle), ApiError> {
        let (record, _) = self.authorities_record().await?;
        let authority = record
            .signing
            .unseal(&self.inner.sealer)
            .map_err(|error| ApiError::internal("reading the CA", error))?;
        Ok((authority, record.bundle()))
    }

    /// Returns the processes whose report satisfies `is_lagging`, as `MACHINE/IDENTITY/PROCESS`. Processes on
    /// machines that have left the cluster are ignored.
    pub(crate) async fn processes_where(
        &self,
        is_lagging: impl Fn(&CertificateHolderRecord) -> bool,
    ) -> Result<Vec<String>, ApiError> {
        let removed = self.removed_machines()?;
        let mut lagging = Vec::new();
        for stored in self.store().list(CERTIFICATE_HOLDERS).await? {
            let process = stored.key.trim_start_matches(CERTIFICATE_HOLDERS);
            let (machine, _) = process.split_once('/').unwrap_or_default();
            if self.is_member(machine, &removed) && is_lagging(&stored.read()?) {
                lagging.push(process.to_owned());
            }
        }
        Ok(lagging)
    }

    pub(crate) async fn lagging_processes(
        &self,
        record: &AuthoritiesRecord,
    ) -> Result<Vec<String>, ApiError> {
        self.processes_where(|holder| record.would_lock_out(holder)).await
    }

    /// Returns the state of the CA rotation, with the processes that block its next step.
    pub async fn authorities(&self, context: &OpContext) -> Result<Authorities, ApiError> {
        context.check("iam.authority.get", &ResourceRef::Root)?;
        let (record, _) = self.authorities_record().await?;
        Ok(Authorities {
            bundle: record.bundle(),
            behind: self.lagging_processes(&record).await?,
        })
    }

    /// Performs the next rotation step.
    ///
    /// # Errors
    /// 412 if the step is out of order, or if processes are lagging and the step is not forced.
    pub async fn change_authority(
        &self,
        context: &OpContext,
        change: &AuthorityChange,
    ) -> Result<WithRevision<TrustBundle>, ApiError> {
        context.check(ROTATE_ACTION, &ResourceRef::Root)?;
        let (record, record_revision) = self.authorities_record().await?;
        self.step_authority(
            record,
            record_revision,
            change,
            Commit::default(),
            &AuditActor::from_context(context),
        )
        .await
    }

    /// Applies a rotation step to `record`, in one transaction with `commit`. The transaction fails if the
    /// record has changed since the given revision, so two servers cannot both take the step.
    pub(crate) async fn step_authority(
        &self,
        mut record: AuthoritiesRecord,
        record_revision: i64,
        change: &AuthorityChange,
        commit: Commit,
        actor: &AuditActor,
    ) -> Result<WithRevision<TrustBundle>, ApiError> {
        let precondition_error = |message: String| ApiError::new(ErrorKind::FailedPrecondition, message);
        let lagging = self.lagging_processes(&record).await?;

        // Take both optional CAs out of the record. Each step then sets the ones that remain.
        let next_ca = record.next.take();
        let previous_ca = record.previous.take();
        let (ca_name, outcome) = match (change.step, next_ca, previous_ca) {
            // No rotation is in progress. Create the next CA.
            (AuthorityStep::Prepare, None, None) => {
                let next = self
                    .next_authority(&record.signing)
                    .map_err(|error| ApiError::internal("creating the CA", error))?;
                let ca_name = next.name.clone();
                record.next = Some(next);
                (ca_name, "prepared")
            }
            // The next CA starts signing, and the signing CA becomes the previous one.
            (AuthorityStep::Activate, Some(next), _) => {
                let replaced = std::mem::replace(&mut record.signing, next);
                record.previous = Some(replaced);
                (record.signing.name.clone(), "activated")
            }
            // The previous CA is not put back, so it is no longer trusted.
            (AuthorityStep::Retire, _, Some(previous)) => (previous.name, "retired"),
            _ => {
                return Err(precondition_error(
                    "the steps are prepare, activate and retire, in this order".to_owned(),
                )
                .hint("`hearth iam authority show` shows the current step"));
            }
        };
        if !lagging.is_empty() && !change.force {
            return Err(
                precondition_error(format!("this would lock out {}", lagging.join(", "))).hint(
                    "running processes catch up within a minute; use --force to skip nodes that are gone",
                ),
            );
        }

        let mut commit = commit
            .guard(AUTHORITIES_KEY, record_revision)
            .put(AUTHORITIES_KEY, &record);
        // Only a forced step gets here with lagging processes. Delete their reports, so that they do not
        // block later steps. Reports that do not fit into the transaction stay.
        for process in lagging.iter().take(MAX_EVICTED_PROCESSES) {
            commit = commit.delete(format!("{CERTIFICATE_HOLDERS}{process}"));
        }
        let commit = commit.audit(actor, ROTATE_ACTION, &format!("authority/{ca_name}"), outcome);
        Ok(WithRevision {
            revision: self.commit(commit).await?,
            value: record.bundle(),
        })
    }

    /// Creates a CA that `signing` has cross-certified.
    fn next_authority(&self, signing: &AuthorityRecord) -> Result<AuthorityRecord, SetupError> {
        let signing = signing.unseal(&self.inner.sealer)?;
        let authority = signing.create_successor(&self.settings().domain, SystemTime::now())?;
        Ok(seal_authority(&self.inner.sealer, &authority)?)
    }

    /// Records a process's report about its certificate and trusted CAs, and returns the current trust
    /// bundle.
    ///
    /// # Errors
    /// 403 for callers without a certificate, 400 for too many or too long names.
    pub async fn record_certificate_status(
        &self,
        context: &OpContext,
        names: &PeerNames,
        status: CertificateStatus,
    ) -> Result<TrustBundle, ApiError> {
        let Some(workload) = context.actor().workload() else {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "this endpoint requires a client certificate",
            ));
        };
        let CertificateStatus {
            process,
            issuer,
            trusted,
        } = status;
        let is_valid_name =
            |name: &String| (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control);
        let are_names_valid = trusted.iter().chain([&process, &issuer]).all(is_valid_name);
        if trusted.len() > MAX_TRUSTED_CAS || !are_names_valid {
            return Err(invalid(format!(
                "a process trusts at most {MAX_TRUSTED_CAS} CAs, and names must have 1 to {MAX_NAME_BYTES} bytes"
            )));
        }

        let machine = names.machine().unwrap_or(LOCAL_MACHINE);
        let prefix = format!("{CERTIFICATE_HOLDERS}{machine}/{workload}/");
        let key = format!("{prefix}{process}");
        let reports = self.store().list(&prefix).await?;
        let record = CertificateHolderRecord {
            v: VERSION,
            issuer,
            trusted,
        };
        // Store a report only if it has changed. A new process beyond the limit is not tracked.
        let should_write = match reports.iter().find(|stored| stored.key == key) {
            Some(stored) => stored.read::<CertificateHolderRecord>()? != record,
            None => reports.len() < MAX_PROCESSES,
        };
        if should_write {
            self.store().commit(Commit::default().put(key, &record)).await?;
        }
        let (authorities, _) = self.authorities_record().await?;
        Ok(authorities.bundle())
    }
}
