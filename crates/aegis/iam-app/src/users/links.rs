//! Single-use links: invitations, password resets and the verification of a new email address.
//!
//! Opening a link changes nothing, because mail scanners open links; only submitting its form does. A
//! password link does not sign the user in, and does not affect the second factor. Requests for a forgotten
//! password are queued, so that neither the response nor its timing depends on the account.
//!
//! A link records its user's *epoch*, a counter that rises whenever the user's credentials are revoked, as by
//! a password change. The link is valid only while the epoch stays the same.

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_types::PrincipalId;
use iam_authn::{Secret, SecretKind};
use iam_authz::{ChangeRequester, ResourceRef, Subject, require_permissions_of};
use iam_client::wire::people::{NewPasswordLink, PasswordLink};
use iam_client::{OpContext, Snapshot};

use super::admin::refuse_directory_entry;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::errors::{invalid, no_such};
use crate::mutate::Plan;
use crate::policy::checks::refuse_acting_as;
use crate::policy::paths::{find_by_email, find_user, user_by_id};
use crate::policy::provision::UserSpec;
use crate::store::records::{VERSION, password_key};
use crate::store::user_records::{USER_LINKS, UserLinkRecord};
use crate::store::{Commit, StoredEntry};

const HOUR_S: u64 = 3600;
const INVITATION_LIFETIME_S: u64 = 7 * 24 * HOUR_S;
pub(crate) const RESET_LIFETIME_S: u64 = 24 * HOUR_S;
const MAX_LIFETIME_S: u64 = 30 * 24 * HOUR_S;
/// Minimum interval between an account's self-service messages of the same kind.
const RESEND_AFTER_MS: u64 = 120_000;

/// A link's purpose. A user has one link per purpose, so an anonymous reset request cannot replace an
/// invitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// An invitation or reset that an administrator created.
    Administrator,
    ForgottenPassword,
    EmailChange,
}

impl Purpose {
    /// Returns the non-secret part of the link's token, which is also the end of its key in the store.
    fn handle(self, user: PrincipalId) -> String {
        let suffix = match self {
            Self::Administrator => 'a',
            Self::ForgottenPassword => 'f',
            Self::EmailChange => 'e',
        };
        format!("{user}-{suffix}")
    }

    const fn path(self) -> &'static str {
        match self {
            Self::Administrator | Self::ForgottenPassword => "/account/password",
            Self::EmailChange => "/account/email",
        }
    }
}

/// A link that is not stored yet.
pub(crate) struct NewLink {
    token: Secret,
    purpose: Purpose,
    record: UserLinkRecord,
}

impl NewLink {
    /// `email` is the address that the link will be sent to. Without one, the link is shown to its creator.
    pub(crate) fn new(
        user: PrincipalId,
        epoch: u64,
        purpose: Purpose,
        email: Option<&str>,
        lifetime_s: u64,
    ) -> Result<Self, ApiError> {
        let token = Secret::new(SecretKind::UserLink, &purpose.handle(user), &random_bytes()?);
        let now = now_ms();
        let record = UserLinkRecord {
            v: VERSION,
            token: token.hash(),
            epoch,
            email: email.map(str::to_owned),
            created_ms: now,
            end_ms: now + lifetime_s * 1000,
            creator: None,
        };
        Ok(Self {
            token,
            purpose,
            record,
        })
    }

    fn lifetime_in_words(&self) -> String {
        let hours = (self.record.end_ms - self.record.created_ms).div_ceil(HOUR_S * 1000);
        match hours {
            1 => "an hour".to_owned(),
            2..48 => format!("{hours} hours"),
            _ => format!("{} days", hours / 24),
        }
    }

    fn url(&self, base: &str) -> String {
        format!("{base}{}?token={}", self.purpose.path(), self.token.reveal())
    }

    pub(crate) fn view(&self, base: &str) -> PasswordLink {
        let mut view = PasswordLink::default();
        // An emailed link is revealed only to its recipient.
        if self.record.email.is_none() {
            view.url = Some(self.url(base));
        }
        view.sent_to.clone_from(&self.record.email);
        view.expires_s = self.record.end_ms / 1000;
        view
    }

    pub(crate) fn store(&self, commit: Commit) -> Commit {
        commit.put(format!("{USER_LINKS}{}", self.token.handle()), &self.record)
    }
}

/// A link whose token has been verified.
struct VerifiedLink {
    user: PrincipalId,
    purpose: Purpose,
    record: UserLinkRecord,
    stored: StoredEntry,
}

impl VerifiedLink {
    /// Returns the link's user, or an error if a change to the account has invalidated the link.
    fn user_spec(&self, snapshot: &Snapshot) -> Result<UserSpec, ApiError> {
        let user = user_by_id(snapshot, self.user).map_err(|_| invalid_link())?;
        let spec = UserSpec::current(snapshot, self.user);
        // An emailed password link is void once the user's address changes. A link that confirms a new
        // address is exempt, because it is sent to an address that the user does not have yet.
        let is_emailed_password_link = self.purpose != Purpose::EmailChange && self.record.email.is_some();
        let email_changed = is_emailed_password_link && self.record.email != spec.profile.email;
        let credentials_revoked = user.epoch != self.record.epoch;
        let is_managed_by_ldap = spec.profile.directory.is_some();
        let is_invalidated = user.disabled || credentials_revoked || email_changed || is_managed_by_ldap;
        if is_invalidated {
            Err(invalid_link())
        } else {
            Ok(spec)
        }
    }

    /// Returns the commit that deletes the link. It fails if the link was used or replaced in the meantime.
    fn consume(&self) -> Commit {
        Commit::default()
            .guard(&self.stored.key, self.stored.mod_revision)
            .delete(&self.stored.key)
    }
}

/// The single error for a link that is forged, used, expired or invalidated.
fn invalid_link() -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        "this link is invalid, has expired or was already used",
    )
    .hint("ask for a new one")
}

/// The wording of the email that carries a link.
#[derive(Clone, Copy)]
struct LinkMessage {
    subject: &'static str,
    /// The first sentence of the body, which says why the email was sent.
    reason: &'static str,
}

const INVITATION_MESSAGE: LinkMessage = LinkMessage {
    subject: "Set up your account",
    reason: "An account was created for you.",
};
const ADMINISTRATOR_RESET_MESSAGE: LinkMessage = LinkMessage {
    subject: "Reset your password",
    reason: "An administrator asks you to choose a new password.",
};

impl Commit {
    pub(crate) fn delete_user_links(mut self, user: PrincipalId) -> Self {
        self.delete_prefixes.push(format!("{USER_LINKS}{user}-"));
        self
    }
}

fn verified_email(snapshot: &Snapshot, user: PrincipalId) -> Option<&str> {
    let profile = snapshot.profile(user)?;
    if !profile.email_verified {
        return None;
    }
    profile.email.as_deref()
}

/// Returns the user that a handle names. This reverses [`Purpose::handle`].
fn user_of_handle(handle: &str) -> Option<PrincipalId> {
    let (user, _purpose) = handle.rsplit_once('-')?;
    user.parse().ok()
}

impl Aegis {
    /// Returns the origin that links point to, which is normally `issuer`, Aegis's own URL.
    ///
    /// In a cluster without a public DNS name, `issuer` is a port of its own, which a firewall or tunnel may
    /// block. Links then point to the web console instead.
    pub(crate) fn link_origin<'a>(&'a self, issuer: &'a str) -> &'a str {
        match &self.settings().console_url {
            Some(console) if self.public_name().is_none() => console,
            _ => issuer,
        }
    }

    pub(crate) async fn has_password(&self, user: PrincipalId) -> Result<bool, ApiError> {
        Ok(self.store().get(&password_key(user)).await?.is_some())
    }

    /// Creates an invitation or password reset link, which replaces the previous one.
    ///
    /// # Errors
    /// 403 if the user holds a permission that the caller lacks; 412 if the user is disabled or managed by a
    /// directory, or if the message cannot be sent.
    pub async fn create_password_link(
        &self,
        context: &OpContext,
        name: &str,
        new: &NewPasswordLink,
    ) -> Result<PasswordLink, ApiError> {
        context.check("iam.user.update", &ResourceRef::Root)?;
        self.catch_up().await?;
        let snapshot = self.authorizer().snapshot();
        let (id, user) = find_user(&snapshot, name).ok_or_else(|| no_such("user", name))?;
        refuse_acting_as(context, &snapshot, &Subject::User(id))?;
        refuse_directory_entry(&snapshot, id)?;
        let unusable =
            |problem: &str| ApiError::new(ErrorKind::FailedPrecondition, format!("`{name}` {problem}"));
        if user.disabled {
            return Err(unusable("is disabled").hint("enable the user first"));
        }

        let is_invitation = !self.has_password(id).await?;
        let default_lifetime_s = if is_invitation {
            INVITATION_LIFETIME_S
        } else {
            RESET_LIFETIME_S
        };
        let lifetime_s = new.expires_in_s.unwrap_or(default_lifetime_s);
        if !(1..=MAX_LIFETIME_S).contains(&lifetime_s) {
            return Err(invalid("a link's lifetime must be between 1 second and 30 days"));
        }

        let email = if new.send_email {
            verified_email(&snapshot, id)
        } else {
            None
        };
        if new.send_email && email.is_none() {
            return Err(unusable("has no verified email address")
                .hint("set one with `hearth iam user update NAME --email ADDRESS`"));
        }

        let mut link = NewLink::new(id, user.epoch, Purpose::Administrator, email, lifetime_s)?;
        link.record.creator = self.authorizer().creator_of(context.actor());
        let (action, message) = if is_invitation {
            ("user.invite", INVITATION_MESSAGE)
        } else {
            ("user.reset-link", ADMINISTRATOR_RESET_MESSAGE)
        };
        let actor = AuditActor::from_context(context);
        // An administrator's link needs no guard: it may replace the previous link at any time.
        let guards = Commit::default();
        self.issue_link(&link, id, guards, &actor, action, message)
            .await?;
        Ok(link.view(self.link_origin(self.issuer())))
    }

    /// Stores a link, and emails it if it has an address. `guards` are the conditions for storing it.
    async fn issue_link(
        &self,
        link: &NewLink,
        user: PrincipalId,
        guards: Commit,
        actor: &AuditActor,
        action: &str,
        message: LinkMessage,
    ) -> Result<(), ApiError> {
        let LinkMessage { subject, reason } = message;
        // Get the mailer first, so that no link is stored if there is no way to send it.
        let recipient = match &link.record.email {
            Some(to) => Some((to, self.mailer().await?)),
            None => None,
        };
        let name = self.username(user);
        let detail = match &recipient {
            Some((to, _)) => format!("{name}, sent to {to}"),
            None => name.clone(),
        };
        let commit = link
            .store(guards)
            .audit(actor, action, &format!("user/{user}"), &detail);
        self.commit(commit).await?;

        let Some((to, mailer)) = recipient else {
            return Ok(());
        };
        let lifetime = link.lifetime_in_words();
        // Use the configured URL, so that the request's Host header cannot choose where the token is sent.
        let url = link.url(self.link_origin(&self.settings().public_url));
        let body = format!(
            "{reason}\n\nUsername: {name}\n\nOpen this link to continue:\n\n{url}\n\n\
             It works once and expires within {lifetime}. If you did not expect this message, ignore it.\n"
        );
        mailer.send(to, subject, body).await
    }

    /// Returns `None` if a link for this purpose was sent within [`RESEND_AFTER_MS`]. Otherwise returns a
    /// guarded commit that fails if a concurrent request stores a link first.
    async fn resend_guard(&self, user: PrincipalId, purpose: Purpose) -> Result<Option<Commit>, ApiError> {
        let key = format!("{USER_LINKS}{}", purpose.handle(user));
        let Some(stored) = self.store().get(&key).await? else {
            return Ok(Some(Commit::default().guard_absent(key)));
        };
        let is_due = now_ms() >= stored.read::<UserLinkRecord>()?.created_ms + RESEND_AFTER_MS;
        Ok(is_due.then(|| Commit::default().guard(key, stored.mod_revision)))
    }

    /// Queues a request for a forgotten password. The result does not depend on `name`.
    ///
    /// # Errors
    /// 429 after too many requests from one address.
    pub fn request_password_reset(&self, name: &str, caller: &Caller) -> Result<(), ApiError> {
        let address = caller.origin.address;
        self.inner.self_service_limiter.admit_request(address)?;
        let name = hearth_text::format::truncate(name, iam_authn::names::MAX_LENGTH);
        let queued = self.inner.reset_queue.sender.try_send((name, caller.clone()));
        if queued.is_err() {
            tracing::warn!("too many password reset requests are waiting; one was dropped");
        }
        Ok(())
    }

    /// Waits for the next request for a forgotten password and handles it.
    pub async fn process_password_reset(&self) {
        let next = self.inner.reset_queue.receiver.lock().await.recv().await;
        if let Some((name, caller)) = next
            && let Err(error) = self.send_password_reset(&name, &caller).await
        {
            tracing::warn!(error = %chain(&error), "cannot send a password reset link");
        }
    }

    /// Emails a reset link. Does nothing if the account is unknown or ineligible, or was just sent one.
    async fn send_password_reset(&self, name: &str, caller: &Caller) -> Result<(), ApiError> {
        let snapshot = self.authorizer().snapshot();
        let entry = find_user(&snapshot, name).or_else(|| find_by_email(&snapshot, name));
        let Some((id, user)) = entry.filter(|(_, user)| !user.disabled) else {
            return Ok(());
        };
        // Require an existing password. Otherwise a federated user would get a credential that outlives the
        // account at the provider.
        if !self.has_password(id).await? {
            return Ok(());
        }
        let Some(email) = verified_email(&snapshot, id) else {
            return Ok(());
        };
        let Some(guards) = self.resend_guard(id, Purpose::ForgottenPassword).await? else {
            // A link was sent a moment ago.
            return Ok(());
        };
        let link = NewLink::new(id, user.epoch, Purpose::ForgottenPassword, Some(email), HOUR_S)?;
        let message = LinkMessage {
            subject: "Reset your password",
            reason: "A password reset was requested for your account.",
        };
        self.issue_link(
            &link,
            id,
            guards,
            &AuditActor::anonymous(caller),
            "user.reset-link",
            message,
        )
        .await
    }

    /// Sends a confirmation link to a user's new email address. The change takes effect when the link is
    /// used.
    pub(crate) async fn request_email_change(
        &self,
        user: PrincipalId,
        email: &str,
        actor: &AuditActor,
    ) -> Result<(), ApiError> {
        let epoch = user_by_id(&self.authorizer().snapshot(), user)?.epoch;
        let Some(guards) = self.resend_guard(user, Purpose::EmailChange).await? else {
            let error = ApiError::new(ErrorKind::ResourceExhausted, "a confirmation link was just sent");
            return Err(error.hint("wait two minutes"));
        };
        let link = NewLink::new(user, epoch, Purpose::EmailChange, Some(email), RESET_LIFETIME_S)?;
        let message = LinkMessage {
            subject: "Confirm your email address",
            reason: "This address was entered for an account.",
        };
        self.issue_link(&link, user, guards, actor, "user.email-link", message)
            .await
    }

    /// Verifies the token of a link that has one of `purposes`. Whether a change to the account has
    /// invalidated the link is checked later, by [`VerifiedLink::user_spec`].
    async fn verify_link(&self, token: &str, purposes: &[Purpose]) -> Result<VerifiedLink, ApiError> {
        let token = Secret::parse(SecretKind::UserLink, token.trim()).map_err(|_| invalid_link())?;
        let user = user_of_handle(token.handle()).ok_or_else(invalid_link)?;
        let purpose = purposes
            .iter()
            .find(|purpose| purpose.handle(user) == token.handle());
        let purpose = *purpose.ok_or_else(invalid_link)?;

        let stored = self
            .store()
            .get(&format!("{USER_LINKS}{}", token.handle()))
            .await?;
        let stored = stored.ok_or_else(invalid_link)?;
        let record: UserLinkRecord = stored.read()?;
        if !record.token.matches(&token.hash()) || now_ms() >= record.end_ms {
            return Err(invalid_link());
        }

        // Another replica may have created the user a moment ago.
        self.catch_up().await?;
        self.check_link_creator(&record, user)?;
        Ok(VerifiedLink {
            user,
            purpose,
            record,
            stored,
        })
    }

    /// Refuses a link whose creator, an administrator, has since lost the authority to create it.
    fn check_link_creator(&self, record: &UserLinkRecord, user: PrincipalId) -> Result<(), ApiError> {
        let Some(creator) = &record.creator else {
            return Ok(());
        };
        // A link that was not emailed is known to its creator, who could use it to gain any roles that the
        // user has received since. The creator must therefore still hold all of the user's permissions.
        let is_known_to_creator = record.email.is_none();
        if is_known_to_creator {
            let requester = ChangeRequester {
                subject: creator.subject(),
                context: creator.context(),
            };
            let snapshot = self.authorizer().snapshot();
            require_permissions_of(snapshot.world(), &requester, &Subject::User(user))
                .map_err(|_| invalid_link())?;
        }
        if !self.authorizer().creator_may(creator, "iam.user.update")? {
            return Err(invalid_link());
        }
        Ok(())
    }

    /// Returns the name of the user whose password the link sets.
    ///
    /// # Errors
    /// 404 for an invalid link, whatever the reason.
    pub async fn password_link_user(&self, token: &str) -> Result<String, ApiError> {
        let link = self
            .verify_link(token, &[Purpose::Administrator, Purpose::ForgottenPassword])
            .await?;
        Ok(link.user_spec(&self.authorizer().snapshot())?.name)
    }

    /// Sets a password with a link. This ends the user's sessions and invalidates all other links.
    ///
    /// # Errors
    /// 404 for an invalid link; 400 for a weak password, which leaves the link valid.
    pub async fn use_password_link(
        &self,
        token: &str,
        password: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let link = self
            .verify_link(token, &[Purpose::Administrator, Purpose::ForgottenPassword])
            .await?;
        let name = link.user_spec(&self.authorizer().snapshot())?.name;
        let hash = self.hash_new_password(password, &name).await?;
        self.apply_link(&link, "user.reset-password", caller, &|spec| {
            spec.revoke_tokens = true;
            // An LDAP directory that is added later would take over the user with its entry's ID. A user with
            // a local password must stay local, so forget that ID.
            spec.profile.directory_id = None;
            link.consume().put_password(link.user, &hash)
        })
        .await
    }

    /// Returns the user name and the address of an email verification link.
    ///
    /// # Errors
    /// 404 for an invalid link.
    pub async fn email_link_target(&self, token: &str) -> Result<(String, String), ApiError> {
        let link = self.verify_link(token, &[Purpose::EmailChange]).await?;
        let name = link.user_spec(&self.authorizer().snapshot())?.name;
        Ok((name, link.record.email.unwrap_or_default()))
    }

    /// Sets the user's email address to the one that the link verifies.
    ///
    /// # Errors
    /// 404 for an invalid link, 409 if another user has the address.
    pub async fn use_email_link(&self, token: &str, caller: &Caller) -> Result<(), ApiError> {
        let link = self.verify_link(token, &[Purpose::EmailChange]).await?;
        self.apply_link(&link, "user.verify-email", caller, &|spec| {
            spec.profile.email = link.record.email.clone();
            spec.profile.email_verified = true;
            link.consume()
        })
        .await
    }

    /// Changes the link's user. `edit` also returns the writes to commit with the change, which must include
    /// [`VerifiedLink::consume`].
    async fn apply_link(
        &self,
        link: &VerifiedLink,
        action: &'static str,
        caller: &Caller,
        edit: &(dyn Fn(&mut UserSpec) -> Commit + Sync),
    ) -> Result<(), ApiError> {
        let subject = Subject::User(link.user);
        let actor = AuditActor {
            credential: "link".to_owned(),
            ..AuditActor::principal(&subject, &self.username(link.user), caller)
        };
        let mutation = self.mutate_as(&actor, |snapshot| {
            let mut spec = link.user_spec(snapshot)?;
            let commit = edit(&mut spec);
            Ok(Plan {
                value: (),
                commit: commit.put_user(snapshot, link.user, &spec)?,
                action,
                target: subject.to_string(),
                detail: spec.name,
            })
        });
        mutation.await.map(drop)
    }
}
