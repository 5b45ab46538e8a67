//! Aegis's application logic, independent of HTTP. Each submodule adds the operations of one area to
//! [`Aegis`].

mod access_queries;
mod account;
mod active_sessions;
mod applications;
mod assertion;
mod attributes;
mod audit;
mod audit_outboxes;
mod authorities;
mod authzen;
mod certs;
mod changes;
mod deleted_projects;
mod device;
mod directory;
mod exchange;
mod factor;
mod feature_level;
mod federation;
mod folders;
mod grants;
mod groups;
mod issuers;
mod keys;
mod ldap;
mod limiter;
mod mail;
mod members;
mod metrics;
mod mfa;
mod mutate;
mod node_url;
pub mod openid;
mod organisation_limits;
mod passkeys;
mod password_hash;
mod password_policy;
mod paths;
mod policy;
mod project_deletion;
mod project_services;
mod provision;
mod quotas;
mod realm;
mod refresh;
mod restore;
mod revocation;
mod roles;
mod rotation;
pub mod scim;
mod session;
mod setup;
mod sign_in_failures;
mod sign_in_settings;
mod signin;
mod signing;
mod ssh_keys;
mod sweep;
mod user_import;
mod user_links;
mod users;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::SyncArc;
pub use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::server::RequestId;
use iam_client::{Allowed, Authorizer, OpContext, ResourceRef, WorkloadKind};

pub use crate::audit_log::AuditLimits;
pub use account::Account;
pub use authzen::AccessRequest;
pub use device::{Decision, DeviceError, DeviceSummary};
pub use exchange::TokenExchangeRequest;
pub use factor::NewFactor;
pub use federation::{FederationCallback, FederationRedirect};
pub use iam_client::wire::people::MAX_IMPORT_BYTES;
pub(crate) use issuers::is_same_origin;
pub use metrics::Metrics;
pub use mutate::WithRevision;
pub use passkeys::{Passkey, PasskeyAssertion};
pub use restore::RevocationSnapshotFile;
pub use rotation::KeyFiles;
pub use session::SessionError;
pub use setup::{Secrets, SetupError};
pub use sign_in_settings::{Branding, MAX_LOGO_BYTES};
pub use signin::Origin;

use crate::archive::Archive;
use crate::audit_log::{AuditLog, Audited};
use crate::seal::Sealer;
use crate::store::trust_records::AuthorityRecord;
use crate::store::{Store, StoreError};

/// Cluster-wide settings for token issuance and the audit log.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The issuer URL, without a trailing slash.
    pub public_url: String,
    /// The origin of the web console, if the cluster has one.
    pub console_url: Option<String>,
    /// The trust domain.
    pub domain: String,
    /// Lifetime of an access token, in seconds.
    pub access_token_lifetime_s: u64,
    /// Retention period of audit records, in days; 0 keeps them forever.
    pub audit_keep_days: u32,
    /// The FlareDB keyspace `iam`, where older audit records are archived. With `None` they stay in
    /// Chainfire.
    pub audit_database: Option<flaredb_client::Raw>,
    /// Identifies the restore that created this cluster, if there was one.
    pub incarnation: Option<hearth_service::incarnation::Incarnation>,
}

/// A handle to the Aegis application. Clones share their state. All durable state is in the store, so any
/// number of replicas can serve requests.
#[derive(Clone)]
pub struct Aegis {
    inner: SyncArc<Inner>,
    /// The published issuer that the current request was addressed to; `None`: `public_url`.
    issuer: Option<Arc<str>>,
    /// The address at which other nodes reach this node.
    address: Option<std::net::IpAddr>,
    /// This node's URL for the current request, if the issuer is another node's address.
    node_url: Option<Arc<str>>,
}

struct Inner {
    store: Store,
    authorizer: Authorizer,
    settings: Settings,
    signing: signing::SigningKeyCache,
    /// The cluster's initial CA, as long as this node still trusts it.
    first_authority: Option<AuthorityRecord>,
    upstream: federation::ProviderCache,
    openid: openid::State,
    sealer: Arc<Sealer>,
    /// Unset when the store is in memory.
    key_files: std::sync::OnceLock<KeyFiles>,
    hashing: signin::HashingPool,
    /// Rate-limits failed attempts to guess a password or code.
    failure_limiter: limiter::Limiter,
    /// Rate-limits the audit records of failed sign-ins.
    failure_audit_limiter: limiter::Limiter,
    reset_queue: user_links::ResetQueue,
    /// Rate-limits, by client address, requests that write to the store but need no permission: device flows
    /// (an anonymous caller creates a record that lasts ten minutes), password resets, and users' changes to
    /// their own account and API keys.
    self_service_limiter: limiter::Limiter,
    metrics: Metrics,
    trail: AuditLog,
    archive: Archive,
    services: project_services::Services,
    /// Serialises this server's policy changes.
    policy_lock: tokio::sync::Mutex<()>,
    polls: limiter::PollTracker,
}

impl fmt::Debug for Aegis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aegis")
            .field("settings", &self.inner.settings)
            .finish_non_exhaustive()
    }
}

impl Aegis {
    #[must_use]
    pub fn authorizer(&self) -> &Authorizer {
        &self.inner.authorizer
    }

    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.inner.settings
    }

    /// Returns the store, for reads and for writes that need no audit record.
    fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Commits a change and its audit records in one transaction.
    async fn commit(&self, audited: Audited) -> Result<i64, StoreError> {
        self.inner
            .trail
            .commit_for_user(audited, &self.authorizer().snapshot())
            .await
    }
}

/// The origin and ID of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Used to rate-limit guessing.
    pub origin: Origin,
    /// The ID under which the request is logged.
    pub request_id: RequestId,
}

/// The actor of an operation, as recorded in the audit log.
#[derive(Clone, Debug, Default)]
pub struct AuditActor {
    pub(crate) actor: String,
    pub name: String,
    pub(crate) request_id: String,
    /// How the actor authenticated; empty if the operation is the sign-in itself.
    pub(crate) credential: String,
    pub address: String,
    /// The policy entries that allowed the operation, as of `policy_revision`.
    pub(crate) allowed_by: Vec<String>,
    pub(crate) policy_revision: Option<i64>,
}

impl AuditActor {
    pub(crate) fn from_context(context: &OpContext) -> Self {
        let actor = context.actor();
        let passed_checks = context.passed();
        let allowed_by: BTreeSet<_> = passed_checks
            .iter()
            .flat_map(Allowed::by)
            .map(paths::policy_ref_path)
            .collect();
        Self {
            actor: actor.subject().to_string(),
            name: actor.name().to_owned(),
            request_id: context.request_id().to_owned(),
            credential: match (actor.workload(), actor.api_key()) {
                (Some(_), _) => "certificate".to_owned(),
                (None, Some(key)) => format!("key/{key}"),
                (None, None) => "token".to_owned(),
            },
            address: actor
                .source()
                .map(|address| address.to_string())
                .unwrap_or_default(),
            allowed_by: allowed_by.into_iter().collect(),
            policy_revision: passed_checks.iter().map(Allowed::revision).max(),
        }
    }

    pub fn principal(subject: &iam_client::Subject, name: &str, caller: &Caller) -> Self {
        Self {
            actor: subject.to_string(),
            name: name.to_owned(),
            request_id: caller.request_id.0.clone(),
            address: caller.origin.address.to_string(),
            ..Self::default()
        }
    }

    /// A caller who is not signed in.
    pub(crate) fn anonymous(caller: &Caller) -> Self {
        Self {
            actor: "anonymous".to_owned(),
            name: "anonymous".to_owned(),
            request_id: caller.request_id.0.clone(),
            address: caller.origin.address.to_string(),
            ..Self::default()
        }
    }

    /// The actor for operations that Aegis starts itself.
    pub(crate) fn system() -> Self {
        Self {
            actor: "workload/service/aegis".to_owned(),
            name: "service/aegis".to_owned(),
            ..Self::default()
        }
    }
}

/// Converts a duration to milliseconds, dropping fractions of a second.
pub(crate) const fn duration_ms(duration: Duration) -> u64 {
    duration.as_secs() * 1000
}

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], ApiError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| {
        ApiError::internal("getting random bytes", std::io::Error::other(error.to_string()))
    })?;
    Ok(bytes)
}

/// Requires a permission on the whole cluster. Hearth's own services need none, because their health checks read the status.
fn check_unless_service(context: &OpContext, action: &'static str) -> Result<(), ApiError> {
    let workload = context.actor().workload();
    if workload.is_none_or(|workload| workload.kind != WorkloadKind::Service) {
        context.check(action, &ResourceRef::Root)?;
    }
    Ok(())
}

pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

/// Returns the first 128 bits of the SHA-256 of a value's JSON. Stored IDs are derived from it.
fn digest(value: &impl serde::Serialize) -> u128 {
    let json = serde_json::to_vec(value).unwrap_or_default();
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &json);
    u128::from_be_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
}
