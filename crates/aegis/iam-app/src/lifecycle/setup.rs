//! Start-up: opens the application, and initialises the store on a cluster's first start.

use std::sync::Arc;

use feature_tables::FeatureLevel;
use hearth_service::SyncArc;
use hearth_service::pki::{Authority, PkiError};
use hearth_types::{Name, OrganisationId, ProjectId};
use iam_authn::SecretHash;
use iam_client::Authorizer;
use iam_client::feature_level::{self, FeatureLevelRecord};
use iam_client::records::{
    OrganisationRecord, POLICY_KEY, PolicyRecord, ProjectRecord, SigningKeyRecord, VERSION as PUBLIC_VERSION,
    organisation_key, project_key, signing_key_key,
};
use uuid::Uuid;

use super::feature_level::StoredLevel;
use crate::aegis::{Aegis, Inner, Settings};
use crate::audit_log::actor::AuditActor;
use crate::audit_log::archive::Archive;
use crate::audit_log::{AuditLog, Audited};
use crate::errors::{MIN_TOKEN_LENGTH, SetupError};
use crate::limiter::{Limiter, PollTracker};
use crate::metrics::Metrics;
use crate::mutate::read_policy_version;
use crate::seal::{Sealed, Sealer};
use crate::state::anonymous_writes::AnonymousWriteLimits;
use crate::state::hashing::HashingPool;
use crate::state::openid::OpenIdState;
use crate::state::provider_cache::ProviderCache;
use crate::state::reset_queue::ResetQueue;
use crate::state::services::Services;
use crate::state::signing_keys::{SigningKeyCache, new_key};
use crate::store::records::{BOOTSTRAP_KEY, BootstrapRecord, ROOT_KEY, RootRecord, VERSION};
use crate::store::{Commit, Store, StoreError};
use crate::trust::authorities::{CA_KEY_PURPOSE, seal_authority, unseal_authority};

/// The secrets read from the files that the configuration names.
pub struct Secrets {
    /// Seals (encrypts) private keys before they are stored.
    pub sealer: Arc<Sealer>,
    /// The CA certificate, in PEM.
    pub ca_cert: String,
    /// The CA key, in PEM. Needed only on the cluster's first start.
    pub ca_key: Option<String>,
    /// The bootstrap token. Needed only on the cluster's first start.
    pub bootstrap_token: Option<String>,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secrets { .. }")
    }
}

impl Aegis {
    /// Opens the application, and initialises the store on the cluster's first start. If replicas start
    /// concurrently, only one initialisation commits, and the others read its result.
    pub async fn open(
        store: Store,
        authorizer: Authorizer,
        settings: Settings,
        secrets: &Secrets,
    ) -> Result<Self, SetupError> {
        let level = StoredLevel::read(&store).await?.level;
        if level > FeatureLevel::NEWEST {
            return Err(SetupError::NewerCluster(level));
        }
        let metrics = Metrics::default();
        let audit_log_name = format!("{}/audit", settings.domain);
        let audit_log =
            AuditLog::open(store.clone(), &secrets.sealer, &audit_log_name, metrics.clone()).await?;

        // The root record holds the cluster's private keys. If it is missing, this is the first start.
        let root = loop {
            if let Some(stored) = store.get(ROOT_KEY).await? {
                break stored.read::<RootRecord>()?;
            }
            let initialisation = first_commit(&store, secrets).await?;
            match audit_log.commit(initialisation).await {
                Ok(revision) => tracing::info!(
                    revision,
                    "first start: created the keys and the default organisation and project"
                ),
                // Another replica initialised the store, or the response to our commit was lost. Read again.
                Err(StoreError::Conflict | StoreError::Unknown(_)) => {}
                Err(other) => return Err(other.into()),
            }
        };

        // The root record has the key of the cluster's initial CA. That CA is used until a CA rotation stores
        // a list of CAs.
        let first_authority = match unseal_authority(&secrets.sealer, &secrets.ca_cert, &root.ca_key) {
            Ok(first) => Some(seal_authority(&secrets.sealer, &first)?),
            // The key does not match this node's CA certificate, because the initial CA has been retired.
            Err(SetupError::Authority(PkiError::ForeignKey)) => None,
            Err(other) => return Err(other),
        };
        Ok(Self {
            issuer: None,
            address: None,
            node_url: None,
            realm: None,
            inner: SyncArc::new(Inner {
                archive: Archive::new(store.clone(), settings.audit_database.clone()),
                services: Services::default(),
                store,
                authorizer,
                settings,
                signing: SigningKeyCache::read(&secrets.sealer, &root)?,
                first_authority,
                provider_cache: ProviderCache::default(),
                openid: OpenIdState::default(),
                sealer: secrets.sealer.clone(),
                key_files: std::sync::OnceLock::new(),
                hashing: HashingPool::default(),
                failure_limiter: Limiter::default(),
                failure_audit_limiter: Limiter::default(),
                reset_queue: ResetQueue::default(),
                self_service_limiter: Limiter::default(),
                anonymous_writes: AnonymousWriteLimits::default(),
                metrics,
                audit_log,
                policy_lock: tokio::sync::Mutex::default(),
                polls: PollTracker::default(),
            }),
        })
    }
}

/// Builds the transaction that stores the keys, the bootstrap token, and the default organisation and project.
async fn first_commit(store: &Store, secrets: &Secrets) -> Result<Audited, SetupError> {
    let ca_key = secrets.ca_key.as_deref().ok_or(SetupError::Missing("CA key"))?;
    // Check that the key matches the certificate before it is stored.
    Authority::load(&secrets.ca_cert, ca_key)?;
    let token = secrets
        .bootstrap_token
        .as_deref()
        .map(str::trim)
        .ok_or(SetupError::Missing("bootstrap token"))?;
    if token.len() < MIN_TOKEN_LENGTH {
        return Err(SetupError::ShortToken);
    }

    let signing = new_key(&secrets.sealer).ok_or(SetupError::SigningKey)?;
    let root = RootRecord {
        v: VERSION,
        ca_key: Sealed::new(&secrets.sealer, CA_KEY_PURPOSE, ca_key.as_bytes())?,
        signing_kid: signing.kid.clone(),
        signing_key: signing.key,
        next: None,
    };
    // The name is valid, so parsing cannot fail and the choice of error does not matter.
    let default_name: Name = "default".parse().map_err(|_| SetupError::SigningKey)?;
    let organisation = OrganisationId::from_uuid(Uuid::now_v7());
    let project = ProjectId::from_uuid(Uuid::now_v7());
    let policy_revision = read_policy_version(store).await?.revision;

    let bootstrap_record = BootstrapRecord {
        v: VERSION,
        token: SecretHash::of(token),
        used: false,
    };
    // The following records are public: other services read them too.
    let policy_record = PolicyRecord {
        v: PUBLIC_VERSION,
        generation: 1,
    };
    let public_key_record = SigningKeyRecord {
        v: PUBLIC_VERSION,
        key: signing.public,
    };
    let organisation_record = OrganisationRecord {
        v: PUBLIC_VERSION,
        name: default_name.clone(),
    };
    let project_record = ProjectRecord {
        v: PUBLIC_VERSION,
        name: default_name,
        organisation,
        folder: None,
    };
    Ok(Commit::default()
        .guard_absent(ROOT_KEY)
        .guard(POLICY_KEY, policy_revision)
        .put(ROOT_KEY, &root)
        .put(feature_level::KEY, &FeatureLevelRecord::NEWEST)
        .put(BOOTSTRAP_KEY, &bootstrap_record)
        .put(POLICY_KEY, &policy_record)
        .put(signing_key_key(&signing.kid), &public_key_record)
        .put(organisation_key(organisation), &organisation_record)
        .put(project_key(project), &project_record)
        .audit(
            &AuditActor::system(),
            "cluster.first-start",
            "root",
            "organisation default, project default",
        ))
}
