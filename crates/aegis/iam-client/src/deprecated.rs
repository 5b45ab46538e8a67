//! Former names of public items, so that programs written against earlier releases still compile. Each is
//! exported at its original path.
//!
//! An enum is re-exported, because `use Enum::*` does not work through a type alias.

use std::net::IpAddr;
use std::time::Duration;

use hearth_types::ProjectId;
use iam_authz::{PolicyRef, Principal, Subject};

use crate::access::RequestAccess;
use crate::projects::{Limits, ResourceKind};
use crate::records::ApiKeyRecord;
use crate::wire::{
    AccessLimit, CertificateStatus, ClientSecretRequest, ClientView, NewClient, NewClientSecret,
    PermissionSearch, PublicKeys, ScopeSearch, SearchResults, SignInView, SubjectSearch, TokenResponse,
    TrustBundle,
};
use crate::{
    Actor, AegisClient, Allowed, AuthnError, Authorizer, AuthorizerConfig, ClientError, Denied, OpContext,
    Session, Snapshot,
};

type Result<T, E = ClientError> = std::result::Result<T, E>;

#[deprecated(note = "use `CertificateStatus`")]
pub type Standing = CertificateStatus;

#[deprecated(note = "use `AssumedAttributes`")]
pub type Given = crate::wire::AssumedAttributes;

#[deprecated(note = "use `SubjectSearch`")]
pub type WhoCan = SubjectSearch;

#[deprecated(note = "use `PermissionSearch`")]
pub type WhatCan = PermissionSearch;

#[deprecated(note = "use `ScopeSearch`")]
pub type OnWhich = ScopeSearch;

#[deprecated(note = "use `SearchResults`")]
pub type Found = SearchResults;

#[deprecated(note = "use `SimulatedChange`")]
pub use crate::wire::SimulatedChange as Trial;

#[deprecated(note = "use `SimulationRequest`")]
pub type Simulate = crate::wire::SimulationRequest;

#[deprecated(note = "use `DecisionChange`")]
pub type Difference = crate::wire::DecisionChange;

#[deprecated(note = "use `AccessLimit`")]
pub type Limit = AccessLimit;

#[deprecated(note = "use `PermissionCheckResult`")]
pub type CheckAnswer = crate::wire::PermissionCheckResult;

#[deprecated(note = "use `CertificateResponse`")]
pub type RenewAnswer = crate::wire::CertificateResponse;

#[deprecated(note = "use `EvaluationsResponse`")]
pub type EvaluationsAnswer = crate::wire::authzen::EvaluationsResponse;

#[deprecated(note = "use `EntityRef`")]
pub type Tuple = crate::wire::authzen::EntityRef;

#[deprecated(note = "use `DevicePollResult`")]
pub use crate::DevicePollResult as DeviceWait;

#[deprecated(note = "use `ClientSecretRequest`")]
pub type ClientSecret = ClientSecretRequest;

#[deprecated(note = "use `FIRST_REPORT_TIMEOUT`")]
pub const FIRST_REPORT: Duration = crate::certs::FIRST_REPORT_TIMEOUT;

/// AuthZEN has a `Found` of its own.
pub(crate) mod authzen {
    #[deprecated(note = "use `SearchResponse`")]
    pub type Found<T> = crate::wire::authzen::SearchResponse<T>;
}

impl RequestAccess {
    #[deprecated(note = "use `can_see_project`")]
    #[must_use]
    pub fn sees(&self, project: ProjectId) -> bool {
        self.can_see_project(project)
    }
}

impl Actor {
    #[deprecated(note = "use `with_source_address`")]
    #[must_use]
    pub const fn from_address(self, source: IpAddr) -> Self {
        self.with_source_address(source)
    }

    #[deprecated(note = "use `can_create_credentials`")]
    #[must_use]
    pub const fn can_make_credentials(&self) -> bool {
        self.can_create_credentials()
    }
}

impl AuthorizerConfig {
    #[deprecated(note = "use `for_aegis`")]
    #[must_use]
    pub fn of_aegis(self) -> Self {
        self.for_aegis()
    }
}

impl Allowed {
    #[deprecated(note = "use `policies`")]
    #[must_use]
    pub fn by(&self) -> &[PolicyRef] {
        self.policies()
    }
}

impl Authorizer {
    #[deprecated(note = "use `wait_for_revision`")]
    #[hearth_service::boxed]
    pub async fn at_least(&self, revision: i64, timeout: Duration) -> Result<(), Denied> {
        self.wait_for_revision(revision, timeout).await
    }

    #[deprecated(note = "use `actor_for`")]
    pub fn vouch(&self, subject: &Subject) -> Result<Actor, AuthnError> {
        self.actor_for(subject)
    }

    #[deprecated(note = "use `check_freshness`")]
    pub fn can_decide(&self, action: &str) -> Result<(), Denied> {
        self.check_freshness(action)
    }
}

impl OpContext {
    #[deprecated(note = "use `record_passed_check`")]
    pub fn note(&self, allowed: &Allowed) {
        self.record_passed_check(allowed)
    }

    #[deprecated(note = "use `passed_checks`")]
    #[must_use]
    pub fn passed(&self) -> Vec<Allowed> {
        self.passed_checks()
    }
}

impl Session {
    #[deprecated(note = "use `from_api_key`")]
    #[must_use]
    pub const fn of_api_key(key: String) -> Self {
        Self::from_api_key(key)
    }
}

impl Snapshot {
    #[deprecated(note = "use `api_key_owner`")]
    #[must_use]
    pub fn holder(&self, key: &ApiKeyRecord, now_s: u64) -> Option<&Principal> {
        self.api_key_owner(key, now_s)
    }
}

impl Limits {
    #[deprecated(note = "use `set_override`")]
    pub fn set_own(&mut self, kind: ResourceKind, limit: Option<u64>) {
        self.set_override(kind, limit)
    }

    #[deprecated(note = "use `is_overridden`")]
    #[must_use]
    pub fn is_own(&self, kind: ResourceKind) -> bool {
        self.is_overridden(kind)
    }
}

impl AegisClient {
    #[deprecated(note = "use `create_restricted_token`")]
    pub async fn narrow(&self, limit: &AccessLimit) -> Result<TokenResponse> {
        self.create_restricted_token(limit).await
    }

    #[deprecated(note = "use `search_subjects`")]
    pub async fn who_can(&self, request: &SubjectSearch) -> Result<SearchResults> {
        self.search_subjects(request).await
    }

    #[deprecated(note = "use `search_permissions`")]
    pub async fn what_can(&self, request: &PermissionSearch) -> Result<SearchResults> {
        self.search_permissions(request).await
    }

    #[deprecated(note = "use `search_scopes`")]
    pub async fn on_which(&self, request: &ScopeSearch) -> Result<SearchResults> {
        self.search_scopes(request).await
    }

    #[deprecated(note = "use `basic_oauth_clients`")]
    pub async fn programs(&self) -> Result<Vec<ClientView>> {
        self.basic_oauth_clients().await
    }

    #[deprecated(note = "use `basic_oauth_client`")]
    pub async fn program(&self, name: &str) -> Result<ClientView> {
        self.basic_oauth_client(name).await
    }

    #[deprecated(note = "use `create_basic_oauth_client`")]
    pub async fn create_program(&self, request: &NewClient) -> Result<NewClientSecret> {
        self.create_basic_oauth_client(request).await
    }

    #[deprecated(note = "use `create_oauth_client_secret`")]
    pub async fn create_program_secret(
        &self,
        name: &str,
        request: &ClientSecretRequest,
    ) -> Result<NewClientSecret> {
        self.create_oauth_client_secret(name, request).await
    }

    #[deprecated(note = "use `set_oauth_client_keys`")]
    pub async fn set_program_keys(&self, name: &str, keys: &PublicKeys) -> Result<()> {
        self.set_oauth_client_keys(name, keys).await
    }

    #[deprecated(note = "use `delete_oauth_client`")]
    pub async fn delete_program(&self, name: &str) -> Result<()> {
        self.delete_oauth_client(name).await
    }

    #[deprecated(note = "use `sessions`")]
    pub async fn sign_ins(&self, user: Option<&str>) -> Result<Vec<SignInView>> {
        self.sessions(user).await
    }

    #[deprecated(note = "use `end_session`")]
    pub async fn end_sign_in(&self, user: Option<&str>, id: &str) -> Result<()> {
        self.end_session(user, id).await
    }

    #[deprecated(note = "use `report_certificate_status`")]
    pub async fn report_standing(&self, status: &CertificateStatus) -> Result<TrustBundle> {
        self.report_certificate_status(status).await
    }
}
