//! The certificate authority, and its replacement.
//!
//! ```text
//!  prepare ──all trust both──> activate ──all hold certificates of the new one──> retire
//! ```
//!
//! Every process says what it trusts and holds (`iam_client::certs`). A step waits for all of them rather than for a time: a machine
//! that is off would be shut out for ever.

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
/// Stands for the machine of a single-machine cluster.
pub(super) const LOCAL_MACHINE: &str = "local";
/// What the keys are sealed for.
pub(super) const CA_KEY: &str = "CA key";
/// Most processes of one identity on one machine.
const MAX_PROCESSES: usize = 16;
/// Most authorities that a process trusts.
const MAX_TRUSTED: usize = 8;
/// Longest name of a process or an authority, in bytes.
const MAX_NAME: usize = 128;
/// Most processes that one forced step forgets: a transaction takes 128 operations.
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

    fn would_shut_out(&self, holder: &HolderRecord) -> bool {
        self.next
            .as_ref()
            .is_some_and(|next| !holder.trusted.contains(&next.name))
            || self.previous.is_some() && holder.issuer != self.signing.name
    }
}

impl Aegis {
    /// With the revision of its last change.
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

    /// The authority that signs now, and all that count.
    pub async fn signing_authority(&self) -> Result<(Authority, TrustBundle), ApiError> {
        let (record, _) = self.authorities_record().await?;
        let authority = opened(&self.inner.sealer, &record.signing.cert, &record.signing.key)
            .map_err(|error| ApiError::internal("reading the CA", error))?;
        Ok((authority, record.bundle()))
    }

    /// The processes that `lags` selects, except those of removed machines.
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

    /// How far the replacement is.
    ///
    /// # Errors
    /// 403.
    pub async fn authorities(&self, context: &OpContext) -> Result<Authorities, ApiError> {
        context.check("iam.authority.get", &ResourceRef::Root)?;
        let (record, _) = self.authorities_record().await?;
        Ok(Authorities {
            bundle: record.bundle(),
            behind: self.behind(&record).await?,
        })
    }

    /// Takes the next step.
    ///
    /// # Errors
    /// 403; 412 for a step out of its order, and while processes are behind.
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

    /// Takes a step from the record at this revision, in one transaction with `commit`.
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

    /// Notes what a process says of its certificates, and tells it which authorities count.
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
