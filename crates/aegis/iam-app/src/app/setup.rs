//! Start-up: initialises the store on a cluster's first start, and creates the first administrator.

use std::sync::Arc;

use std::time::Instant;

use feature_tables::FeatureLevel;
use hearth_service::SyncArc;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::pki::{Authority, PkiError};
use hearth_types::{BindingId, Name, OrganisationId, PrincipalId, ProjectId};
use iam_authn::SecretHash;
use iam_authz::{Node, PrincipalKind, Role, Subject};
use iam_client::Authorizer;
use iam_client::feature_level::{self, FeatureLevelRecord};
use iam_client::records::{
    BindingRecord, OrganisationRecord, POLICY_KEY, PolicyRecord, PrincipalRecord, ProjectRecord,
    SigningKeyRecord, VERSION as PUBLIC_VERSION, binding_key, organisation_key, principal_key, project_key,
    signing_key_key,
};
use iam_client::wire::{BootstrapRequest, UserView};
use uuid::Uuid;

use super::authorities::{CA_KEY_PURPOSE, seal_authority, unseal_authority};
use super::feature_level::StoredLevel;
use super::mutate::{Plan, read_policy_version};
use super::signin::HashingPool;
use super::signing::{SigningKeyCache, new_key};
use super::{Aegis, AuditActor, Caller, Inner, Settings, WithRevision, limiter};
use crate::archive::Archive;
use crate::audit_log::{AuditLog, Audited};
use crate::seal::{SealError, Sealed, Sealer};
use crate::store::records::{
    BOOTSTRAP_KEY, BootstrapRecord, PasswordRecord, ROOT_KEY, RootRecord, VERSION, password_key,
};
use crate::store::{Commit, Store, StoreError};

/// Minimum length of the bootstrap token. A shorter one was not created by `hearth cluster init`.
const MIN_TOKEN_LENGTH: usize = 16;

/// The secrets read from the files that the configuration names.
pub struct Secrets {
    /// Seals private keys.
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

/// The reasons why Aegis cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("cannot read from or write to Chainfire")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error("the cluster's CA key does not match its certificate, or cannot be read")]
    Authority(#[from] PkiError),
    #[error("cannot create or read the token signing key")]
    SigningKey,
    #[error("cannot create or read the audit log's signing key")]
    TrailKey,
    /// A file is missing at the first start.
    #[error("this is the first start and the {0} cannot be read; `hearth cluster init` creates it")]
    Missing(&'static str),
    #[error(
        "the bootstrap token is shorter than {MIN_TOKEN_LENGTH} characters; `hearth cluster init` creates one"
    )]
    ShortToken,
    /// A newer build has finalized its upgrade.
    #[error(
        "the cluster is at feature level {0}, but this build of Hearth supports only level {newest}; run the newer build, or \
         restore a backup from before the upgrade",
        newest = FeatureLevel::NEWEST
    )]
    NewerCluster(FeatureLevel),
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
        let metrics = super::Metrics::default();
        let name = format!("{}/audit", settings.domain);
        let trail = AuditLog::open(store.clone(), &secrets.sealer, &name, metrics.clone()).await?;
        let root = loop {
            if let Some(stored) = store.get(ROOT_KEY).await? {
                break stored.read::<RootRecord>()?;
            }
            match trail.commit(first_commit(&store, secrets).await?).await {
                Ok(revision) => tracing::info!(
                    revision,
                    "first start: created the keys and the default organisation and project"
                ),
                // Another replica initialised the store, or the response to our commit was lost. Read again.
                Err(StoreError::Conflict | StoreError::Unknown(_)) => {}
                Err(other) => return Err(other.into()),
            }
        };
        let first_authority = match unseal_authority(&secrets.sealer, &secrets.ca_cert, &root.ca_key) {
            Ok(first) => Some(seal_authority(&secrets.sealer, &first)?),
            // The initial CA has been retired.
            Err(SetupError::Authority(PkiError::ForeignKey)) => None,
            Err(other) => return Err(other),
        };
        Ok(Self {
            issuer: None,
            address: None,
            node_url: None,
            inner: SyncArc::new(Inner {
                archive: Archive::new(store.clone(), settings.audit_database.clone()),
                services: super::project_services::Services::default(),
                store,
                authorizer,
                settings,
                signing: SigningKeyCache::read(&secrets.sealer, &root)?,
                first_authority,
                upstream: super::federation::ProviderCache::default(),
                openid: super::openid::State::default(),
                sealer: secrets.sealer.clone(),
                key_files: std::sync::OnceLock::new(),
                hashing: HashingPool::default(),
                failure_limiter: limiter::Limiter::default(),
                failure_audit_limiter: limiter::Limiter::default(),
                reset_queue: super::user_links::ResetQueue::default(),
                self_service_limiter: limiter::Limiter::default(),
                metrics,
                trail,
                policy_lock: tokio::sync::Mutex::default(),
                polls: limiter::PollTracker::default(),
            }),
        })
    }
}

async fn first_commit(store: &Store, secrets: &Secrets) -> Result<Audited, SetupError> {
    let ca_key = secrets.ca_key.as_deref().ok_or(SetupError::Missing("CA key"))?;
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
    let name: Name = "default".parse().map_err(|_| SetupError::SigningKey)?;
    let organisation = OrganisationId::from_uuid(Uuid::now_v7());
    let project = ProjectId::from_uuid(Uuid::now_v7());
    let (_, policy_revision) = read_policy_version(store).await?;
    let v = PUBLIC_VERSION;
    Ok(Commit::default()
        .guard(ROOT_KEY, 0)
        .guard(POLICY_KEY, policy_revision)
        .put(ROOT_KEY, &root)
        .put(feature_level::KEY, &FeatureLevelRecord::NEWEST)
        .put(
            BOOTSTRAP_KEY,
            &BootstrapRecord {
                v: VERSION,
                token: SecretHash::of(token),
                used: false,
            },
        )
        .put(POLICY_KEY, &PolicyRecord { v, generation: 1 })
        .put(
            signing_key_key(&signing.kid),
            &SigningKeyRecord {
                v,
                key: signing.public,
            },
        )
        .put(
            organisation_key(organisation),
            &OrganisationRecord {
                v,
                name: name.clone(),
            },
        )
        .put(
            project_key(project),
            &ProjectRecord {
                v,
                name,
                organisation,
                folder: None,
            },
        )
        .audit(
            &AuditActor::system(),
            "cluster.first-start",
            "root",
            "organisation default, project default",
        ))
}

impl Aegis {
    /// Creates the first administrator. This succeeds only once per cluster, even with concurrent requests.
    ///
    /// # Errors
    /// 403 for a wrong token, 412 if the cluster is already bootstrapped.
    pub async fn bootstrap(
        &self,
        request: &BootstrapRequest,
        caller: &Caller,
    ) -> Result<WithRevision<UserView>, ApiError> {
        const LIMITER_KEY: &str = "(bootstrap)";
        let origin = caller.origin;
        let wait = self
            .inner
            .failure_limiter
            .wait_time(origin.address, LIMITER_KEY, Instant::now());
        super::signin::refuse_when_limited(wait)?;
        let stored = self.store().get(BOOTSTRAP_KEY).await?;
        let (record, revision) = match stored {
            Some(stored) => (stored.read::<BootstrapRecord>()?, stored.mod_revision),
            None => {
                return Err(ApiError::new(ErrorKind::Unavailable, "Aegis is still starting").hint("retry"));
            }
        };
        if !record.token.matches_plaintext(request.token.trim()) {
            self.inner
                .failure_limiter
                .record_failure(origin.address, LIMITER_KEY, Instant::now());
            return Err(
                ApiError::new(ErrorKind::PermissionDenied, "invalid bootstrap token")
                    .hint("it is in the file `pki/bootstrap.token` in the first node's data directory"),
            );
        }
        let already_bootstrapped = || {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "the first administrator already exists",
            )
            .hint("sign in with `hearth login`; an administrator can create more users")
        };
        if record.used {
            return Err(already_bootstrapped());
        }
        let hash = self
            .hash_new_password(&request.password, request.username.as_str())
            .await?;
        let id = PrincipalId::from_uuid(Uuid::now_v7());
        let binding = BindingId::from_uuid(Uuid::now_v7());
        let actor = AuditActor::principal(&Subject::User(id), request.username.as_str(), caller);
        let used_record = BootstrapRecord { used: true, ..record };
        let result = self
            .mutate_as(&actor, |snapshot| {
                super::directory::refuse_duplicate_user(snapshot, &request.username)?;
                Ok(Plan {
                    value: UserView {
                        id,
                        name: request.username.clone(),
                        disabled: false,
                    },
                    commit: Commit::default()
                        .guard(BOOTSTRAP_KEY, revision)
                        .put(BOOTSTRAP_KEY, &used_record)
                        .put(principal_key(id), &user_record(&request.username))
                        .put(
                            password_key(id),
                            &PasswordRecord {
                                v: VERSION,
                                hash: hash.clone(),
                            },
                        )
                        .put(
                            binding_key(binding),
                            &BindingRecord {
                                v: PUBLIC_VERSION,
                                subject: Subject::User(id),
                                role: Role::Admin.into(),
                                node: Node::Root,
                                condition: None,
                            },
                        ),
                    action: "cluster.bootstrap",
                    target: format!("user/{id}"),
                    detail: format!("first administrator {}", request.username),
                })
            })
            .await;
        match result {
            // Every attempt conflicted, because another request has changed the bootstrap record.
            Err(error) if error.kind == ErrorKind::Conflict => Err(already_bootstrapped()),
            other => other,
        }
    }
}

pub(super) fn user_record(name: &Name) -> PrincipalRecord {
    PrincipalRecord {
        v: PUBLIC_VERSION,
        kind: PrincipalKind::User,
        name: name.clone(),
        disabled: false,
        epoch: 1,
        project: None,
        boundary: None,
    }
}
