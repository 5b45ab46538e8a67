//! The certificate authority and its rotation.
//!
//! ```text
//!  prepare ──all trust both──> activate ──all hold certificates of the new one──> retire
//! ```
//!
//! Every process reports which CAs it trusts and which one issued its certificate (`iam_client::certs`). A
//! step waits for all processes instead of for a fixed time, because a node that is powered off would
//! otherwise be locked out permanently.

use std::time::SystemTime;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::machines::PeerNames;
use hearth_service::pki::Authority;
use iam_client::wire::{Authorities, AuthorityChange, AuthorityStep, Standing, TrustBundle};
use iam_client::{OpContext, ResourceRef};

use super::{Acting, Aegis, Revised, SetupError, invalid};
use crate::seal::{SealError, Sealed, Sealer};
use crate::store::Commit;
use crate::store::records::VERSION;
use crate::store::trust_records::{
    AUTHORITIES_KEY, AuthoritiesRecord, AuthorityRecord, HOLDERS, HolderRecord,
};

pub(super) const ROTATE: &str = "iam.authority.rotate";
/// The node name used in a single-node cluster.
pub(super) const LOCAL_MACHINE: &str = "local";
/// The purpose label with which CA private keys are sealed.
pub(super) const CA_KEY: &str = "CA key";
/// Maximum number of processes tracked per identity and node.
const MAX_PROCESSES: usize = 16;
/// Maximum number of CAs that a process can report as trusted.
const MAX_TRUSTED: usize = 8;
/// Maximum length of a process or CA name.
const MAX_NAME: usize = 128;
/// Maximum number of process records that one forced step deletes. A transaction is limited to 128
/// operations.
pub(super) const MAX_FORGOTTEN: usize = 100;

pub(super) fn sealed(sealer: &Sealer, authority: &Authority) -> Result<AuthorityRecord, SealError> {
    Ok(AuthorityRecord {
        name: authority.name().to_owned(),
        cert: authority.cert_pem().to_owned(),
        key: Sealed::new(sealer, CA_KEY, authority.key_pem().as_bytes())?,
    })
}

pub(super) fn opened(sealer: &Sealer, trusted: &str, key: &Sealed) -> Result<Authority, SetupError> {
    let key = String::from_utf8(key.open(sealer, CA_KEY)?).map_err(|_| SealError::Open(CA_KEY))?;
    Ok(Authority::load(trusted, &key)?)
}

impl AuthoritiesRecord {
    pub(super) const fn only(signing: AuthorityRecord) -> Self {
        Self {
            v: VERSION,
            signing,
            next: None,
            previous: None,
        }
    }

    /// The trusted CAs, oldest first.
    pub(super) fn all(&self) -> impl Iterator<Item = &AuthorityRecord> {
        self.previous.iter().chain([&self.signing]).chain(&self.next)
    }

    fn bundle(&self) -> TrustBundle {
        TrustBundle {
            certificates: self.all().map(|one| one.cert.as_str()).collect(),
            signing: self.signing.name.clone(),
            next: self.next.as_ref().map(|one| one.name.clone()),
            previous: self.previous.as_ref().map(|one| one.name.clone()),
        }
    }

    /// Returns whether the next step would lock the process out: it does not trust the next CA yet, or its
    /// certificate is not from the signing CA.
    fn would_shut_out(&self, holder: &HolderRecord) -> bool {
        self.next
            .as_ref()
            .is_some_and(|next| !holder.trusted.contains(&next.name))
            || self.previous.is_some() && holder.issuer != self.signing.name
    }
}

impl Aegis {
    /// Returns the CA record and the revision of its last change. If none is stored, returns the initial CA
    /// and revision 0.
    pub(super) async fn authorities_record(&self) -> Result<(AuthoritiesRecord, i64), ApiError> {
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
        Ok((AuthoritiesRecord::only(first), 0))
    }

    /// Returns the CA that currently signs, and the bundle of all trusted CAs.
    pub async fn signing_authority(&self) -> Result<(Authority, TrustBundle), ApiError> {
        let (record, _) = self.authorities_record().await?;
        let authority = opened(&self.inner.sealer, &record.signing.cert, &record.signing.key)
            .map_err(|error| ApiError::internal("reading the CA", error))?;
        Ok((authority, record.bundle()))
    }

    /// Returns the processes for which `lags` is true, except those on removed nodes.
    pub(super) async fn processes_where(
        &self,
        lags: impl Fn(&HolderRecord) -> bool,
    ) -> Result<Vec<String>, ApiError> {
        let removed = self.removed_machines()?;
        let mut behind = Vec::new();
        for stored in self.store().list(HOLDERS).await? {
            let process = stored.key.trim_start_matches(HOLDERS);
            let (machine, _) = process.split_once('/').unwrap_or_default();
            if self.is_member(machine, &removed) && lags(&stored.read()?) {
                behind.push(process.to_owned());
            }
        }
        Ok(behind)
    }

    pub(super) async fn behind(&self, record: &AuthoritiesRecord) -> Result<Vec<String>, ApiError> {
        self.processes_where(|holder| record.would_shut_out(holder)).await
    }

    /// Returns the state of the CA rotation, with the processes that block its next step.
    pub async fn authorities(&self, context: &OpContext) -> Result<Authorities, ApiError> {
        context.check("iam.authority.get", &ResourceRef::Root)?;
        let (record, _) = self.authorities_record().await?;
        Ok(Authorities {
            bundle: record.bundle(),
            behind: self.behind(&record).await?,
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
    ) -> Result<Revised<TrustBundle>, ApiError> {
        context.check(ROTATE, &ResourceRef::Root)?;
        self.step_authority(
            self.authorities_record().await?,
            change,
            Commit::default(),
            &Acting::of(context),
        )
        .await
    }

    /// Applies a rotation step to `record`, in one transaction with `commit`. The transaction fails if the
    /// record has changed since the given revision, so two servers cannot both take the step.
    pub(super) async fn step_authority(
        &self,
        (mut record, at): (AuthoritiesRecord, i64),
        change: &AuthorityChange,
        commit: Commit,
        by: &Acting,
    ) -> Result<Revised<TrustBundle>, ApiError> {
        let refused = |message: String| ApiError::new(ErrorKind::FailedPrecondition, message);
        let behind = self.behind(&record).await?;
        let (name, done) = match (change.step, record.next.take(), record.previous.take()) {
            (AuthorityStep::Prepare, None, None) => {
                let next = self
                    .new_authority()
                    .map_err(|error| ApiError::internal("creating the CA", error))?;
                (record.next.insert(next).name.clone(), "prepared")
            }
            (AuthorityStep::Activate, Some(next), _) => {
                record.previous = Some(std::mem::replace(&mut record.signing, next));
                (record.signing.name.clone(), "activated")
            }
            (AuthorityStep::Retire, _, Some(previous)) => (previous.name, "retired"),
            _ => {
                return Err(
                    refused("the steps are prepare, activate and retire, in this order".to_owned())
                        .hint("`hearth iam authority show` shows the current step"),
                );
            }
        };
        if !behind.is_empty() && !change.force {
            return Err(
                refused(format!("this would lock out {}", behind.join(", "))).hint(
                    "running processes catch up within a minute; use --force to skip nodes that are gone",
                ),
            );
        }
        let mut commit = commit.guard(AUTHORITIES_KEY, at).put(AUTHORITIES_KEY, &record);
        for holder in behind.iter().take(MAX_FORGOTTEN) {
            commit = commit.delete(format!("{HOLDERS}{holder}"));
        }
        let commit = commit.audit(by, ROTATE, &format!("authority/{name}"), done);
        Ok(Revised {
            revision: self.commit(commit).await?,
            value: record.bundle(),
        })
    }

    fn new_authority(&self) -> Result<AuthorityRecord, SetupError> {
        let authority = Authority::create(&self.settings().domain, SystemTime::now())?;
        Ok(sealed(&self.inner.sealer, &authority)?)
    }

    /// Records a process's report about its certificate and trusted CAs, and returns the current trust
    /// bundle.
    ///
    /// # Errors
    /// 403 for callers without a certificate, 400 for too many or too long names.
    pub async fn note_standing(
        &self,
        context: &OpContext,
        names: &PeerNames,
        standing: Standing,
    ) -> Result<TrustBundle, ApiError> {
        let Some(workload) = context.actor().workload() else {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "this endpoint requires a client certificate",
            ));
        };
        let Standing {
            process,
            issuer,
            trusted,
        } = standing;
        let fits = |name: &String| (1..=MAX_NAME).contains(&name.len()) && !name.contains(char::is_control);
        if trusted.len() > MAX_TRUSTED || !trusted.iter().chain([&process, &issuer]).all(fits) {
            return Err(invalid(format!(
                "a process trusts at most {MAX_TRUSTED} CAs, and names must have 1 to {MAX_NAME} bytes"
            )));
        }
        let prefix = format!(
            "{HOLDERS}{}/{workload}/",
            names.machine().unwrap_or(LOCAL_MACHINE)
        );
        let key = format!("{prefix}{process}");
        let siblings = self.store().list(&prefix).await?;
        let record = HolderRecord {
            v: VERSION,
            issuer,
            trusted,
        };
        let is_news = match siblings.iter().find(|stored| stored.key == key) {
            Some(stored) => stored.read::<HolderRecord>()? != record,
            None => siblings.len() < MAX_PROCESSES,
        };
        if is_news {
            self.store().commit(Commit::default().put(key, &record)).await?;
        }
        Ok(self.authorities_record().await?.0.bundle())
    }
}
