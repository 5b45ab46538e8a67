//! In-process authentication and authorization against the policy snapshot. The snapshot is the local copy
//! of the records that Aegis, the identity service, keeps in Chainfire, the cluster's key-value store.
//!
//! The tasks in `watch.rs` apply changes to the snapshot. They also run a periodic *freshness check*, which
//! asks Chainfire whether any change is missing. The snapshot's age, or *staleness*, is the time since the
//! last successful check.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use chainfire_client::Client;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Tasks;
use hearth_service::tls::PeerIdentity;
use hearth_service::{SyncArc, clock};
use hearth_types::{Name, OrganisationId, PrincipalId, ProjectId};
use iam_authn::token::{self, Expectation};
use iam_authn::{Secret, SecretKind, WorkloadPath};
use iam_authz::{
    Attributes, AuthenticatedBy, AuthzRequest, Context, Decision, PolicyRef, PrincipalKind, ResourceRef,
    Subject, action, decide, is_scope_visible,
};

use crate::{Actor, AuthnError, Credential, Snapshot, TokenSource};

/// The default audience of access tokens, which all of the cluster's services accept.
pub const DEFAULT_AUDIENCE: &str = "hearth";
/// The audience of tokens that can create long-lived credentials. Only Aegis accepts them. Other servers
/// therefore never receive such a token, and cannot turn a caller's token into a lasting credential.
pub const CREDENTIALS_AUDIENCE: &str = "hearth-credentials";
/// The audience of tokens that can create TSIG keys in FlashDNS, the DNS service. Aegis does not accept these
/// tokens, so FlashDNS cannot use a caller's token to create an API key.
pub const DNS_KEYS_AUDIENCE: &str = "hearth-dns-keys";
/// Maximum age of the snapshot for authorizing a write.
pub const MAX_STALE_MUTATION: Duration = Duration::from_secs(5);
/// Maximum age of the snapshot for authorizing a read, and for authentication.
pub const MAX_STALE_READ: Duration = Duration::from_secs(60);

/// The expected issuer, audience and trust domain of tokens and certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorizerConfig {
    /// Aegis's public URL, which is the expected `iss` claim. It is only compared, never resolved. The
    /// issuers that the cluster has published are also accepted.
    pub issuer: String,
    /// The expected `aud` claim.
    pub audience: String,
    /// The trust domain in the cluster's certificates.
    pub trust_domain: String,
    /// Whether tokens for [`CREDENTIALS_AUDIENCE`] are also accepted. Only Aegis sets this.
    pub takes_credentials_tokens: bool,
}

impl AuthorizerConfig {
    /// Creates a configuration with the default audience.
    #[must_use]
    pub fn new(issuer: &str, trust_domain: &str) -> Self {
        Self {
            issuer: issuer.to_owned(),
            audience: DEFAULT_AUDIENCE.to_owned(),
            trust_domain: trust_domain.to_owned(),
            takes_credentials_tokens: false,
        }
    }

    /// Adapts the configuration for Aegis itself, which also accepts [`CREDENTIALS_AUDIENCE`].
    #[must_use]
    pub fn for_aegis(self) -> Self {
        Self {
            takes_credentials_tokens: true,
            ..self
        }
    }

    /// Returns the second audience that this service accepts, whose tokens may create long-lived credentials.
    /// For Aegis, that is [`CREDENTIALS_AUDIENCE`]. Every other service with the default audience accepts
    /// [`DNS_KEYS_AUDIENCE`]. A service with an audience of its own accepts no second one.
    fn credentials_audience(&self) -> Option<&'static str> {
        if self.takes_credentials_tokens {
            Some(CREDENTIALS_AUDIENCE)
        } else if self.audience == DEFAULT_AUDIENCE {
            Some(DNS_KEYS_AUDIENCE)
        } else {
            None
        }
    }
}

/// An error from [`Authorizer::start`].
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The issuer or the domain is empty.
    #[error("the authorizer needs the `{0}`; set it in the configuration")]
    Missing(&'static str),
}

/// How up to date the snapshot is, in Chainfire revisions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncProgress {
    /// Revision of the last change that was applied.
    pub(crate) applied: i64,
    /// Chainfire's revision at the last load or successful freshness check. The snapshot has every policy
    /// change up to it. Unrelated writes also raise the revision, so it can be higher than `applied`.
    pub(crate) verified: i64,
}

impl SyncProgress {
    /// Whether the first load has completed.
    pub(crate) const fn is_loaded(self) -> bool {
        self.verified > 0
    }

    /// The newest revision that the snapshot is known to reflect.
    fn revision(self) -> i64 {
        self.applied.max(self.verified)
    }
}

/// Authenticates callers and checks their permissions. Clones share the snapshot.
#[derive(Clone, Debug)]
pub struct Authorizer {
    pub(crate) inner: SyncArc<Inner>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    config: AuthorizerConfig,
    snapshot: ArcSwap<Snapshot>,
    pub(crate) progress: tokio::sync::watch::Sender<SyncProgress>,
    freshness: Mutex<Freshness>,
    /// Asks for an immediate freshness check.
    pub(crate) check_now: tokio::sync::Notify,
    /// Like `check_now`, but rate-limited, because unauthenticated clients can trigger it.
    pub(crate) refresh: tokio::sync::Notify,
    /// Whether a request has used the snapshot since the last freshness check.
    pub(crate) used: AtomicBool,
    /// Asks for a full reload, because the watch has missed changes.
    pub(crate) reload: tokio::sync::Notify,
}

#[derive(Debug)]
enum Freshness {
    /// No snapshot yet.
    NotLoaded,
    /// The snapshot was complete at this instant.
    VerifiedAt(Instant),
    /// A constant age, for tests and the in-memory store.
    Fixed(Duration),
}

/// An access token whose signature and claims are valid. It may still have been revoked.
struct VerifiedToken {
    claims: token::AccessClaims,
    /// Whether the token was issued for [`AuthorizerConfig::credentials_audience`].
    has_credentials_audience: bool,
}

/// The identity of a project, as other services refer to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProjectRef {
    pub id: ProjectId,
    /// The project's name, which is a valid DNS label.
    pub name: Name,
    /// The organisation that owns the project.
    pub organisation: OrganisationId,
}

/// Evidence that a permission check passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowed {
    action: &'static str,
    revision: i64,
    policies: Vec<PolicyRef>,
}

impl Allowed {
    /// The permission that was checked.
    #[must_use]
    pub const fn action(&self) -> &'static str {
        self.action
    }

    /// The policy revision at which the action was allowed.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.revision
    }

    /// The bindings and platform policies that allowed the action.
    #[must_use]
    pub fn policies(&self) -> &[PolicyRef] {
        &self.policies
    }
}

/// The reason that a permission check failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The caller may see the resource, but lacks the permission.
    #[error("permission denied: you may not do `{action}` here")]
    Forbidden {
        /// The permission that was checked.
        action: String,
    },
    /// The caller may not see the resource. The error is the same as for a resource that does not exist.
    #[error("the resource does not exist, or you do not have access to it")]
    Invisible,
    /// The policy snapshot is too old to decide.
    #[error("cannot check permissions (authz-stale): the policy snapshot is too old")]
    Stale,
}

impl From<Denied> for ApiError {
    fn from(denied: Denied) -> Self {
        match &denied {
            Denied::Forbidden { action: name } => {
                let role = action(name).map_or("admin", |action| action.min_role.as_str());
                Self::new(ErrorKind::PermissionDenied, denied.to_string())
                    .hint(format!("an administrator can grant you the role `{role}`"))
            }
            Denied::Invisible => Self::new(ErrorKind::NotFound, denied.to_string()),
            Denied::Stale => Self::new(ErrorKind::Unavailable, denied.to_string())
                .hint("retry in a moment; `hearth status` shows whether Chainfire is available"),
        }
    }
}

/// A decision with its reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub decision: Decision,
    /// The policies that would allow the action if the deciding deny policies did not exist.
    pub overruled: Vec<PolicyRef>,
    /// The policy revision at which the decision was made.
    pub revision: i64,
    /// An upper bound on the age of the snapshot.
    pub staleness: Duration,
}

impl Authorizer {
    /// Loads the snapshot and keeps it current until `tasks` stop. Waits a few seconds for the first load. If
    /// Chainfire has not responded by then, loading continues in the background, and every check fails with
    /// [`Denied::Stale`] in the meantime.
    ///
    /// # Errors
    /// [`StartError`] if the configuration is incomplete.
    #[hearth_service::boxed]
    pub async fn start(
        chainfire: Client,
        config: AuthorizerConfig,
        tasks: &Tasks,
    ) -> Result<Self, StartError> {
        if config.issuer.is_empty() {
            return Err(StartError::Missing("issuer"));
        }
        if config.trust_domain.is_empty() {
            return Err(StartError::Missing("trust domain"));
        }
        let authorizer = Self::with_freshness(config, Snapshot::empty(), Freshness::NotLoaded);
        crate::watch::spawn(chainfire, authorizer.clone(), tasks);
        let mut progress = authorizer.inner.progress.subscribe();
        let loaded = progress.wait_for(|progress| progress.is_loaded());
        let is_timed_out = tokio::time::timeout(crate::watch::FIRST_LOAD_TIMEOUT, loaded)
            .await
            .is_err();
        if is_timed_out {
            tracing::warn!(
                "the policy snapshot is not loaded yet; permissions cannot be checked until it is"
            );
        }
        Ok(authorizer)
    }

    /// Creates an authorizer without a watch, whose snapshot always counts as `staleness` old. For tests, and
    /// for Aegis on its in-memory store.
    #[must_use]
    pub fn from_snapshot(config: AuthorizerConfig, snapshot: Snapshot, staleness: Duration) -> Self {
        Self::with_freshness(config, snapshot, Freshness::Fixed(staleness))
    }

    fn with_freshness(config: AuthorizerConfig, snapshot: Snapshot, freshness: Freshness) -> Self {
        let progress = SyncProgress {
            applied: snapshot.revision(),
            verified: snapshot.revision(),
        };
        Self {
            inner: SyncArc::new(Inner {
                config,
                snapshot: ArcSwap::from_pointee(snapshot),
                progress: tokio::sync::watch::Sender::new(progress),
                freshness: Mutex::new(freshness),
                check_now: tokio::sync::Notify::new(),
                refresh: tokio::sync::Notify::new(),
                used: AtomicBool::new(true),
                reload: tokio::sync::Notify::new(),
            }),
        }
    }

    /// Applies the changes of one transaction at `revision`; a value of `None` is a deletion. This is how an
    /// authorizer from [`Self::from_snapshot`] is updated. Calls must not overlap, or one would overwrite the
    /// other's changes.
    pub fn apply<'a>(&self, revision: i64, changes: impl IntoIterator<Item = (&'a str, Option<&'a [u8]>)>) {
        let mut next = Snapshot::clone(&self.inner.snapshot.load());
        for (key, value) in changes {
            next.apply(key, value);
        }
        next.set_revision(revision);
        self.replace(next);
    }

    /// Replaces the snapshot atomically.
    pub(crate) fn replace(&self, snapshot: Snapshot) {
        let revision = snapshot.revision();
        self.inner.snapshot.store(Arc::new(snapshot));
        self.inner
            .progress
            .send_modify(|progress| progress.applied = progress.applied.max(revision));
    }

    fn freshness(&self) -> MutexGuard<'_, Freshness> {
        self.inner
            .freshness
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the snapshot was complete at the instant `at`, when Chainfire was at `revision`.
    pub(crate) fn mark_verified(&self, at: Instant, revision: i64) {
        let mut freshness = self.freshness();
        *freshness = match *freshness {
            Freshness::VerifiedAt(earlier) => Freshness::VerifiedAt(earlier.max(at)),
            Freshness::NotLoaded | Freshness::Fixed(_) => Freshness::VerifiedAt(at),
        };
        drop(freshness);
        self.inner
            .progress
            .send_modify(|progress| progress.verified = progress.verified.max(revision));
    }

    /// Returns an upper bound on the snapshot's age, or `None` before the first load.
    #[must_use]
    pub fn staleness(&self) -> Option<Duration> {
        match *self.freshness() {
            Freshness::NotLoaded => None,
            Freshness::VerifiedAt(at) => Some(at.elapsed()),
            Freshness::Fixed(age) => Some(age),
        }
    }

    /// Returns when the last successful freshness check was sent; `None` without a watch or a snapshot.
    pub(crate) fn verified_at(&self) -> Option<Instant> {
        match *self.freshness() {
            Freshness::VerifiedAt(at) => Some(at),
            Freshness::NotLoaded | Freshness::Fixed(_) => None,
        }
    }

    /// Records that a request needs the snapshot, which keeps the freshness checks at their full rate.
    fn mark_used(&self) {
        // Load before storing: a write by every request would make the cores contend for the cache line.
        if !self.inner.used.load(Ordering::Relaxed) {
            self.inner.used.store(true, Ordering::Relaxed);
        }
    }

    fn is_fresh(&self, limit: Duration) -> bool {
        self.staleness().is_some_and(|age| age <= limit)
    }

    /// Returns the current snapshot.
    #[must_use]
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.inner.snapshot.load_full()
    }

    /// Returns the Chainfire revision that decisions currently reflect.
    #[must_use]
    pub fn revision(&self) -> i64 {
        let progress = *self.inner.progress.borrow();
        progress.revision()
    }

    /// Waits until decisions reflect at least `revision`, such as the `hearth-revision` header of a response
    /// from Aegis.
    ///
    /// # Errors
    /// [`Denied::Stale`] if that takes longer than `timeout`.
    #[hearth_service::boxed]
    pub async fn wait_for_revision(&self, revision: i64, timeout: Duration) -> Result<(), Denied> {
        let mut progress = self.inner.progress.subscribe();
        // Copy the value to release the channel's read lock at once. Borrowing again while that lock is held
        // would deadlock behind a waiting writer.
        let current = *progress.borrow();
        if current.revision() >= revision {
            return Ok(());
        }
        self.inner.check_now.notify_one();
        let reached = progress.wait_for(|progress| progress.revision() >= revision);
        match tokio::time::timeout(timeout, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Denied::Stale),
        }
    }

    /// Authenticates a bearer token or an API key.
    pub fn authenticate(&self, bearer: &str, now: SystemTime) -> Result<Actor, AuthnError> {
        self.mark_used();
        if !self.is_fresh(MAX_STALE_READ) {
            return Err(AuthnError::Stale);
        }
        let Ok(since_epoch) = now.duration_since(SystemTime::UNIX_EPOCH) else {
            return Err(AuthnError::Token(token::TokenError::Times));
        };
        let now_s = since_epoch.as_secs();
        let snapshot = self.inner.snapshot.load();
        if let Ok(secret) = Secret::parse(SecretKind::ApiKey, bearer) {
            return authenticate_api_key(&snapshot, &secret, now_s);
        }

        let VerifiedToken {
            claims,
            has_credentials_audience,
        } = verify_access_token(&snapshot, &self.inner.config, bearer, now_s)?;

        // The signature is valid, but the token may have been revoked since it was issued.
        let credential = Credential {
            principal: Some(claims.sub),
            epoch: claims.epoch,
            source: TokenSource::from_token_id(&claims.jti),
            issued_s: claims.iat,
        };
        let principal = credential.owner(&snapshot, now_s)?;
        let subject = subject_of(principal.kind, claims.sub);
        // The `scope` claim holds the token's cap: the role and scope to which the token is limited. Reject a
        // claim that cannot be parsed, because ignoring it would leave the token unrestricted.
        let cap = match claims.scope.as_deref() {
            Some(text) => {
                let cap: iam_authz::Cap = text.parse().map_err(|_| token::TokenError::Malformed)?;
                Some(cap)
            }
            None => None,
        };
        let name = principal.name.as_str().into();
        Ok(Actor {
            subject,
            name,
            authenticated_by: AuthenticatedBy::Token,
            workload: None,
            cap,
            api_key: None,
            has_credentials_audience,
            mfa_at: claims.mfa_at,
            expires_s: Some(claims.exp),
            credential,
            source_address: None,
        })
    }

    /// Authenticates a service, node or operator by a client certificate that the listener has already
    /// verified.
    ///
    /// # Errors
    /// [`AuthnError::Peer`] for any other identity.
    pub fn authenticate_peer(&self, peer: &PeerIdentity) -> Result<Actor, AuthnError> {
        if peer.trust_domain != self.inner.config.trust_domain {
            return Err(AuthnError::Peer);
        }
        let workload: WorkloadPath = peer.path.parse().map_err(|_| AuthnError::Peer)?;
        Ok(Actor {
            subject: Subject::Workload(workload.to_string()),
            name: workload.to_string().into(),
            authenticated_by: AuthenticatedBy::Certificate,
            workload: Some(workload),
            cap: None,
            api_key: None,
            has_credentials_audience: false,
            mfa_at: None,
            expires_s: None,
            credential: Credential::default(),
            source_address: None,
        })
    }

    /// Checks an authenticated caller's credential for revocation against the last known policy, however old.
    /// An expired access token still passes; an expired API key does not.
    ///
    /// # Errors
    /// [`AuthnError::Revoked`] or [`AuthnError::Key`].
    pub fn revalidate(&self, actor: &Actor) -> Result<(), AuthnError> {
        self.check_credential(&actor.credential)
    }

    /// Like [`Self::revalidate`], for a stored credential. Aegis publishes the end of a session for only 15
    /// minutes. To be sure of noticing it, call this at every policy change, or at least that often.
    ///
    /// # Errors
    /// [`AuthnError::Revoked`] or [`AuthnError::Key`].
    pub fn check_credential(&self, credential: &Credential) -> Result<(), AuthnError> {
        // Only a certificate has no principal, and the policy cannot revoke certificates.
        if credential.principal.is_none() {
            return Ok(());
        }
        // Looking up the owner fails if the credential is revoked.
        credential.owner(&self.snapshot(), clock::now_s())?;
        Ok(())
    }

    /// Waits until the snapshot is newer than `revision`, which is a [`Snapshot::revision`].
    pub async fn changed_since(&self, revision: i64) {
        let mut progress = self.inner.progress.subscribe();
        // The wait cannot fail, because `self` holds the sender.
        drop(progress.wait_for(|progress| progress.applied > revision).await);
    }

    /// Looks up a project by name, without a permission check.
    #[must_use]
    pub fn project(&self, name: &Name) -> Option<ProjectRef> {
        let snapshot = self.inner.snapshot.load();
        let (id, project) = snapshot.world().project_by_name(name)?;
        Some(ProjectRef {
            id,
            name: project.name.clone(),
            organisation: project.organisation,
        })
    }

    /// Looks up a project by ID, without a permission check.
    #[must_use]
    pub fn project_by_id(&self, id: ProjectId) -> Option<ProjectRef> {
        let snapshot = self.inner.snapshot.load();
        let project = snapshot.world().project(id)?;
        Some(ProjectRef {
            id,
            name: project.name.clone(),
            organisation: project.organisation,
        })
    }

    /// The projects that the actor may see, oldest first.
    #[must_use]
    pub fn projects_visible_to(&self, actor: &Actor) -> Vec<ProjectRef> {
        let snapshot = self.inner.snapshot.load();
        let world = snapshot.world();
        let may_see =
            |id| is_scope_visible(world, &actor.subject, &ResourceRef::Project(id), actor.context());
        world
            .projects()
            .filter(|(id, _)| may_see(*id))
            .map(|(id, project)| ProjectRef {
                id,
                name: project.name.clone(),
                organisation: project.organisation,
            })
            .collect()
    }

    /// Checks whether the actor may perform `action` on `resource`.
    ///
    /// # Errors
    /// [`Denied`]: forbidden (403), invisible (404) or stale (503).
    pub fn check(
        &self,
        actor: &Actor,
        action: &'static str,
        resource: &ResourceRef,
    ) -> Result<Allowed, Denied> {
        self.check_with(actor, action, resource, Attributes::default())
    }

    /// Like [`Self::check`], with the resource's name and tags, which the conditions of bindings may test.
    pub fn check_with(
        &self,
        actor: &Actor,
        action: &'static str,
        resource: &ResourceRef,
        attributes: Attributes<'_>,
    ) -> Result<Allowed, Denied> {
        debug_assert!(
            iam_authz::action(action).is_some(),
            "`{action}` is not in iam-authz's table of actions"
        );
        self.check_freshness(action)?;
        let snapshot = self.inner.snapshot.load();
        let world = snapshot.world();
        let context = actor.context();
        let decision = decide(
            world,
            &AuthzRequest {
                subject: &actor.subject,
                action,
                resource,
                context,
                attributes,
            },
        );
        crate::access::record_check(actor, action, resource, attributes, decision.allowed);
        if decision.allowed {
            return Ok(Allowed {
                action,
                revision: snapshot.revision(),
                policies: decision.determining,
            });
        }
        if is_scope_visible(world, &actor.subject, resource, context) {
            Err(Denied::Forbidden {
                action: action.to_owned(),
            })
        } else {
            Err(Denied::Invisible)
        }
    }

    /// Checks that the snapshot is fresh enough to decide on `action`. An unknown action is treated as a
    /// write.
    ///
    /// # Errors
    /// [`Denied::Stale`] if the snapshot is too old.
    pub fn check_freshness(&self, action: &str) -> Result<(), Denied> {
        let mutates = iam_authz::action(action).is_none_or(|definition| definition.mutates);
        let limit = if mutates {
            MAX_STALE_MUTATION
        } else {
            MAX_STALE_READ
        };
        self.mark_used();
        if !self.is_fresh(limit) {
            return Err(Denied::Stale);
        }
        Ok(())
    }

    /// Looks up a project by name and checks `action` on the project.
    ///
    /// # Errors
    /// 404 if the project does not exist or the actor may not see it, 403 if the actor lacks the permission,
    /// and 503 if the snapshot is too old.
    pub fn check_project(
        &self,
        actor: &Actor,
        action: &'static str,
        name: &Name,
    ) -> Result<(ProjectRef, Allowed), ApiError> {
        // Before the first load, every project would be reported as missing.
        let is_loaded = self.staleness().is_some();
        if !is_loaded {
            return Err(Denied::Stale.into());
        }
        let missing = || {
            ApiError::new(
                ErrorKind::NotFound,
                format!("there is no project `{name}` that you can access"),
            )
            .hint("`hearth project list` shows your projects")
        };
        let project = self.project(name).ok_or_else(missing)?;
        match self.check(actor, action, &ResourceRef::Project(project.id)) {
            Ok(allowed) => Ok((project, allowed)),
            Err(Denied::Invisible) => Err(missing()),
            Err(other) => Err(other.into()),
        }
    }

    /// Evaluates a decision for any principal and returns its reasons. An API that exposes this must first
    /// check that its own caller may see the result.
    #[must_use]
    pub fn explain(
        &self,
        subject: &Subject,
        action: &str,
        resource: &ResourceRef,
        context: Context,
    ) -> Explanation {
        let snapshot = self.inner.snapshot.load();
        let request = AuthzRequest::new(subject, action, resource, context);
        let iam_authz::Explanation { decision, overruled } = iam_authz::explain(snapshot.world(), &request);
        Explanation {
            decision,
            overruled,
            revision: snapshot.revision(),
            staleness: self.staleness().unwrap_or(Duration::MAX),
        }
    }

    /// Returns the actions that the actor may perform on `resource`, so that user interfaces can hide the
    /// others.
    #[must_use]
    pub fn allowed_actions(&self, actor: &Actor, resource: &ResourceRef) -> BTreeSet<&'static str> {
        let snapshot = self.inner.snapshot.load();
        let context = actor.context();
        let is_allowed = |action: &str| {
            let request = AuthzRequest::new(&actor.subject, action, resource, context);
            decide(snapshot.world(), &request).allowed
        };
        iam_authz::ACTIONS
            .iter()
            .map(|action| action.name)
            .filter(|name| is_allowed(name))
            .collect()
    }
}

const fn subject_of(kind: PrincipalKind, id: PrincipalId) -> Subject {
    match kind {
        PrincipalKind::User => Subject::User(id),
        PrincipalKind::ServiceAccount => Subject::ServiceAccount(id),
    }
}

/// Verifies a token for the service's normal audience or, failing that, for its credentials audience.
fn verify_access_token(
    snapshot: &Snapshot,
    config: &AuthorizerConfig,
    bearer: &str,
    now_s: u64,
) -> Result<VerifiedToken, token::TokenError> {
    let issuer = snapshot.expected_issuer(bearer, &config.issuer, now_s);
    let verify_for =
        |audience: &str| token::verify(bearer, snapshot.keys(), Expectation { issuer, audience }, now_s);

    let for_normal_audience = verify_for(&config.audience);
    let is_other_audience = matches!(for_normal_audience, Err(token::TokenError::Audience));
    if is_other_audience && let Some(audience) = config.credentials_audience() {
        let claims = verify_for(audience)?;
        return Ok(VerifiedToken {
            claims,
            has_credentials_audience: true,
        });
    }
    let claims = for_normal_audience?;
    Ok(VerifiedToken {
        claims,
        has_credentials_audience: false,
    })
}

/// Authenticates an API key. The secret is compared in constant time.
fn authenticate_api_key(snapshot: &Snapshot, secret: &Secret, now_s: u64) -> Result<Actor, AuthnError> {
    // The handle is the public part of the secret, and holds the key's ID.
    let id = secret.handle().parse().map_err(|_| AuthnError::Key)?;
    let key = snapshot
        .api_key(id)
        .filter(|key| key.digest.matches(&secret.hash()))
        .ok_or(AuthnError::Key)?;
    let owner = snapshot.api_key_owner(key, now_s).ok_or(AuthnError::Key)?;
    Ok(Actor {
        subject: subject_of(owner.kind, key.principal),
        name: owner.name.as_str().into(),
        authenticated_by: AuthenticatedBy::Token,
        workload: None,
        cap: key.cap,
        api_key: Some(id),
        has_credentials_audience: false,
        mfa_at: None,
        expires_s: Some(key.expires_s),
        credential: Credential {
            principal: Some(key.principal),
            epoch: key.epoch,
            source: Some(TokenSource::ApiKey(id)),
            issued_s: key.created_ms / 1000,
        },
        source_address: None,
    })
}
