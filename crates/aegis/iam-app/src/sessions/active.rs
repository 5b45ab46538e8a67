//! Lists and ends a user's sessions: those of browsers, the CLI and OAuth clients.
//!
//! The API calls a session a *sign-in*, with the kinds `Browser`, `Cluster` (the CLI) and `Program` (an OAuth
//! client). The last kind is stored as a *chain* of refresh tokens.

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{ResourceRef, Subject};
use iam_client::OpContext;
use iam_client::wire::{SignInKind, SignInView};
use uuid::Uuid;

use super::revocation::RevocationAudit;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::no_such;
use crate::policy::paths::find_user;
use crate::store::openid_records::{BROWSERS, BrowserRecord, CHAINS, ChainRecord, browser_key, chain_key};
use crate::store::records::{SESSIONS, SessionRecord, session_key};
use crate::store::{Commit, StoreError};

/// Returns a session's start time, if it is known. A session's ID is a version 7 UUID, which contains the
/// creation time.
pub(super) fn session_start_ms(session_id: &str) -> Option<u64> {
    let timestamp = session_id.parse::<Uuid>().ok()?.get_timestamp()?;
    let (seconds, nanos) = timestamp.to_unix();
    Some(seconds * 1000 + u64::from(nanos) / 1_000_000)
}

/// Builds the view of the session that is stored under `key`, with `program` and `address` left empty.
fn session_view(key: &str, kind: SignInKind, end_ms: u64) -> SignInView {
    // The session's ID is the last segment of the key.
    let id = key.rsplit('/').next().unwrap_or_default().to_owned();
    SignInView {
        began_ms: session_start_ms(&id).unwrap_or_default(),
        id,
        kind,
        program: String::new(),
        address: None,
        end_ms,
    }
}

impl Aegis {
    /// Resolves the user that a request is about: the caller by default, or the named user if the caller has
    /// the permission `action`.
    fn resolve_session_owner(
        &self,
        context: &OpContext,
        user: Option<&str>,
        action: &'static str,
    ) -> Result<PrincipalId, ApiError> {
        let is_restricted_token = context.actor().cap().is_some();
        if is_restricted_token || context.actor().api_key().is_some() {
            let message = "a restricted token or an API key cannot list or end sessions";
            return Err(ApiError::new(ErrorKind::PermissionDenied, message));
        }
        let Some(name) = user else {
            return match *context.actor().subject() {
                Subject::User(id) => Ok(id),
                _ => Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "only users have sessions",
                )),
            };
        };
        context.check(action, &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        let user_id = find_user(&snapshot, name).map(|(id, _)| id);
        user_id.ok_or_else(|| no_such("user", name))
    }

    /// Lists a user's sessions, oldest first.
    ///
    /// # Errors
    /// 403 if a user is named and the caller lacks `iam.user.get`.
    pub async fn sign_ins(
        &self,
        context: &OpContext,
        user: Option<&str>,
    ) -> Result<Vec<SignInView>, ApiError> {
        let user_id = self.resolve_session_owner(context, user, "iam.user.get")?;
        Ok(self.sign_ins_of(user_id).await?)
    }

    pub(crate) async fn sign_ins_of(&self, user_id: PrincipalId) -> Result<Vec<SignInView>, StoreError> {
        let now = now_ms();
        let mut sessions = Vec::new();

        for stored in self.store().list(BROWSERS).await? {
            let record: BrowserRecord = stored.read()?;
            if record.principal == user_id {
                let end_ms = self.current_end_ms(&record);
                let mut view = session_view(&stored.key, SignInKind::Browser, end_ms);
                view.address = Some(record.address);
                sessions.push(view);
            }
        }

        for stored in self.store().list(SESSIONS).await? {
            let record: SessionRecord = stored.read()?;
            if record.principal == user_id {
                let end_ms = record.end_ms.min(record.idle_end_ms);
                let mut view = session_view(&stored.key, SignInKind::Cluster, end_ms);
                view.program = record.client_id;
                sessions.push(view);
            }
        }

        for stored in self.store().list(CHAINS).await? {
            let record: ChainRecord = stored.read()?;
            if record.grant.principal == user_id {
                let end_ms = record.end_ms.min(record.idle_end_ms);
                let mut view = session_view(&stored.key, SignInKind::Program, end_ms);
                view.program = record.grant.client_name.as_str().to_owned();
                sessions.push(view);
            }
        }

        sessions.retain(|session| now < session.end_ms);
        // IDs sort by creation time.
        sessions.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(sessions)
    }

    /// Ends a session and revokes its access tokens.
    ///
    /// # Errors
    /// 403 if a user is named and the caller lacks `iam.user.update`.
    pub async fn end_sign_in(
        &self,
        context: &OpContext,
        user: Option<&str>,
        id: &str,
    ) -> Result<(), ApiError> {
        let user_id = self.resolve_session_owner(context, user, "iam.user.update")?;
        self.end_sign_in_of(user_id, id, &AuditActor::from_context(context))
            .await
    }

    pub(crate) async fn end_sign_in_of(
        &self,
        user_id: PrincipalId,
        id: &str,
        actor: &AuditActor,
    ) -> Result<(), ApiError> {
        let sessions = self.sign_ins_of(user_id).await?;
        let session = sessions.into_iter().find(|session| session.id == id);
        let session = session.ok_or_else(|| no_such("session", id))?;
        let key = match session.kind {
            SignInKind::Browser => browser_key(id),
            SignInKind::Cluster => session_key(id),
            SignInKind::Program => chain_key(id),
        };
        let detail = format!("of user/{user_id} {}", session.program);
        // If the session is an OAuth client's, the commit also arranges for a logout token to be sent to that
        // client.
        let commit = self
            .with_logout_of_chain(Commit::default().delete(key), id)
            .await?;
        let audit = RevocationAudit {
            action: "session.end",
            target: &format!("session/{id}"),
            // A browser session has no program, which leaves a trailing space.
            detail: detail.trim_end(),
        };
        self.revoke_session(user_id, id, commit, actor, audit).await?;
        self.notify_session_ended();
        self.inner.metrics.record_session_end("session.end");
        Ok(())
    }
}
