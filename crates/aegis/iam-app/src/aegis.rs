//! The handle to Aegis, the identity service, and the state that the handle's clones share. The resource
//! modules add its operations.

use std::fmt;
use std::sync::Arc;

use hearth_service::SyncArc;
use iam_client::Authorizer;

use crate::audit_log::archive::Archive;
use crate::audit_log::{AuditLog, Audited};
use crate::limiter::{Limiter, PollTracker};
use crate::metrics::Metrics;
use crate::seal::Sealer;
use crate::state::anonymous_writes::AnonymousWriteLimits;
use crate::state::hashing::HashingPool;
use crate::state::key_files::KeyFiles;
use crate::state::openid::OpenIdState;
use crate::state::provider_cache::ProviderCache;
use crate::state::reset_queue::ResetQueue;
use crate::state::services::Services;
use crate::state::signing_keys::SigningKeyCache;
use crate::store::trust_records::AuthorityRecord;
use crate::store::{Store, StoreError};

/// Cluster-wide settings for token issuance and the audit log.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The issuer URL, without a trailing slash.
    pub public_url: String,
    /// The cluster's floating address, if it has one.
    pub public_address: Option<std::net::IpAddr>,
    /// The origin of the web console, if the cluster has one.
    pub console_url: Option<String>,
    /// The trust domain.
    pub domain: String,
    /// Lifetime of an access token, in seconds.
    pub access_token_lifetime_s: u64,
    /// Retention period of audit records, in days; 0 keeps them forever.
    pub audit_keep_days: u32,
    /// The keyspace `iam` in FlareDB, the database in which older audit records are archived. With `None`,
    /// all records stay in Chainfire, the etcd-compatible store that holds the rest of Aegis's state.
    pub audit_database: Option<flaredb_client::Raw>,
    /// Identifies the restore that created this cluster, if there was one.
    pub incarnation: Option<hearth_service::incarnation::Incarnation>,
}

impl Settings {
    /// Returns whether this cluster is a restore drill: a copy that must not affect the outside world.
    pub(crate) fn is_drill(&self) -> bool {
        self.incarnation
            .as_ref()
            .is_some_and(|incarnation| incarnation.is_drill())
    }
}

/// A handle to the Aegis application. Clones share their state. All durable state is in the store, so any
/// number of replicas can serve requests.
#[derive(Clone)]
pub struct Aegis {
    pub(crate) inner: SyncArc<Inner>,
    /// The issuer URL for the current request. The cluster can publish several issuers, and each request gets
    /// its own handle, in which the `Host` header has selected one. `None` stands for `Settings::public_url`.
    pub(crate) issuer: Option<Arc<str>>,
    /// The address at which other nodes reach this node.
    pub(crate) address: Option<std::net::IpAddr>,
    /// The base URL that the current request's client should use instead of the issuer. It is set if the
    /// client addressed this node directly while the issuer URL has the IP address of another node.
    pub(crate) node_url: Option<Arc<str>>,
    /// The realm whose path the current request came to.
    pub(crate) realm: Option<Arc<str>>,
}

pub(crate) struct Inner {
    pub(crate) store: Store,
    pub(crate) authorizer: Authorizer,
    pub(crate) settings: Settings,
    pub(crate) signing: SigningKeyCache,
    /// The cluster's initial CA, as long as this node still trusts it.
    pub(crate) first_authority: Option<AuthorityRecord>,
    pub(crate) provider_cache: ProviderCache,
    pub(crate) openid: OpenIdState,
    pub(crate) sealer: Arc<Sealer>,
    /// Unset when the store is in memory.
    pub(crate) key_files: std::sync::OnceLock<KeyFiles>,
    pub(crate) hashing: HashingPool,
    /// Rate-limits failed attempts to guess a password or code.
    pub(crate) failure_limiter: Limiter,
    /// Rate-limits the audit records of failed sign-ins.
    pub(crate) failure_audit_limiter: Limiter,
    pub(crate) reset_queue: ResetQueue,
    /// Rate-limits, by client address, the requests that write to the store but need no permission:
    /// - device flows, in which an anonymous caller creates a record that lasts ten minutes;
    /// - password resets;
    /// - users' changes to their own account and API keys.
    pub(crate) self_service_limiter: Limiter,
    pub(crate) anonymous_writes: AnonymousWriteLimits,
    pub(crate) metrics: Metrics,
    pub(crate) audit_log: AuditLog,
    pub(crate) archive: Archive,
    pub(crate) services: Services,
    /// Serialises this server's policy changes.
    pub(crate) policy_lock: tokio::sync::Mutex<()>,
    /// Detects devices that poll too fast during a device flow.
    pub(crate) polls: PollTracker,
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
    pub(crate) fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Commits a change and its audit records in one transaction.
    pub(crate) async fn commit(&self, audited: Audited) -> Result<i64, StoreError> {
        self.inner
            .audit_log
            .commit_for_user(audited, &self.authorizer().snapshot())
            .await
    }
}
