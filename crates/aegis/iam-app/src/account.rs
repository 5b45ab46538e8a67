//! Self-service operations on a user's own account, from a browser or through the API.
//!
//! Several operations exist in two forms. The API form takes an [`OpContext`], which holds the authenticated
//! actor. The account page's form takes a [`Browser`], which is a session whose cookie has been verified. A
//! [`Caller`] holds the client's address and the request ID.

use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::OpContext;
use iam_client::records::api_key_key;
use iam_client::wire::people::{ProfileUpdate, SshKey, User};
use iam_client::wire::{ApiKeyView, PasswordChange, SignInView};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::credentials::api_keys::valid_key_views;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::{refuse_ordinary_token, require_own_user};
use crate::policy::paths::user_by_id;
use crate::policy::provision::{UserSpec, clean_email};
use crate::sessions::browser::Browser;
use crate::sign_in::passkeys::Passkey;
use crate::store::Commit;
use crate::users::admin::{refuse_directory_entry, set_if_present, user_view};

/// A user without a password confirms a sensitive change by having signed in at most this many seconds ago.
const RECENT_SIGN_IN_S: u64 = 600;

/// The data shown on the account page.
#[derive(Debug)]
pub struct Account {
    pub user: User,
    /// Whether the user has a password, here or in a directory.
    pub has_password: bool,
    /// Whether an authenticator app is set up.
    pub has_factor: bool,
    pub passkeys: Vec<Passkey>,
    pub ssh_keys: Vec<SshKey>,
    /// The API keys that are still valid.
    pub api_keys: Vec<ApiKeyView>,
    pub sessions: Vec<SignInView>,
    /// The ID of this browser's session.
    pub current_session: String,
}

impl Aegis {
    /// Returns the user's name, or an empty string if the user does not exist.
    #[must_use]
    pub fn username(&self, user: PrincipalId) -> String {
        self.authorizer()
            .snapshot()
            .name_of(user)
            .unwrap_or_default()
            .to_owned()
    }

    /// Rate-limits users' changes to their own account. Such changes need no permission and each writes an
    /// audit record, so without a limit any user could fill the store.
    pub(crate) fn limit_own_changes(&self, user: PrincipalId, actor: &AuditActor) -> Result<(), ApiError> {
        let is_own_account = actor.actor == Subject::User(user).to_string();
        if is_own_account && let Ok(address) = actor.address.parse() {
            self.inner.self_service_limiter.admit_request(address)?;
        }
        Ok(())
    }

    /// Returns whether the user has a password, either here or in an LDAP directory.
    async fn signs_in_with_password(&self, user: PrincipalId) -> Result<bool, ApiError> {
        // `refuse_directory_entry` fails exactly for the users that an LDAP directory manages.
        let is_from_directory = refuse_directory_entry(&self.authorizer().snapshot(), user).is_err();
        Ok(is_from_directory || self.has_password(user).await?)
    }

    /// Re-authenticates the user before a sensitive change, which protects against misuse of an unlocked
    /// browser. A user who has a password must enter it. Any other user must have signed in recently.
    pub(crate) async fn confirm_identity(
        &self,
        browser: &Browser,
        password: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        if self.signs_in_with_password(browser.principal()).await? {
            self.verify_password(browser.name().as_str(), password, caller)
                .await?;
            return Ok(());
        }
        if now_s() > browser.auth_at() + RECENT_SIGN_IN_S {
            let message = "this change requires a sign-in within the last 10 minutes";
            return Err(ApiError::new(ErrorKind::Unauthenticated, message).hint("sign out and sign in again"));
        }
        Ok(())
    }

    /// Loads the data for the account page.
    pub async fn account(&self, browser: &Browser) -> Result<Account, ApiError> {
        let id = browser.principal();
        let snapshot = self.authorizer().snapshot();
        Ok(Account {
            user: user_view(&snapshot, id)?,
            has_password: self.signs_in_with_password(id).await?,
            has_factor: self.has_factor(id).await?,
            passkeys: self.passkeys(id).await?,
            ssh_keys: self.ssh_keys_of(id).await?,
            api_keys: valid_key_views(&snapshot, &Subject::User(id), id),
            sessions: self.sign_ins_of(id).await?,
            current_session: browser.handle().to_owned(),
        })
    }

    /// Gets the caller's profile.
    ///
    /// # Errors
    /// 412 if the caller is not a user.
    pub fn own_profile(&self, context: &OpContext) -> Result<User, ApiError> {
        match context.actor().subject() {
            Subject::User(id) => user_view(&self.authorizer().snapshot(), *id),
            _ => Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                "only users have a profile",
            )),
        }
    }

    /// Updates the caller's profile.
    ///
    /// # Errors
    /// 401 if the email address is changed with an ordinary access token, instead of a token that may create
    /// credentials; 412 if a directory manages the user, or if the address is changed while SMTP is not
    /// configured.
    pub async fn update_own_profile(
        &self,
        context: &OpContext,
        update: &ProfileUpdate,
    ) -> Result<User, ApiError> {
        let id = require_own_user(context)?;
        // The address receives password reset links, so changing it counts as creating a credential.
        if update.email.is_some() {
            refuse_ordinary_token(context)?;
        }
        self.update_profile(id, update, &AuditActor::from_context(context))
            .await?;
        self.own_profile(context)
    }

    /// Updates the profile of the browser's user. Changing the email address requires the password.
    ///
    /// # Errors
    /// As [`Self::update_own_profile`]; 401 for a wrong password.
    pub async fn update_browser_profile(
        &self,
        browser: &Browser,
        update: &ProfileUpdate,
        password: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        if update.email.is_some() {
            self.confirm_identity(browser, password, caller).await?;
        }
        self.update_profile(browser.principal(), update, &browser.audit_actor(caller))
            .await
    }

    async fn update_profile(
        &self,
        id: PrincipalId,
        update: &ProfileUpdate,
        actor: &AuditActor,
    ) -> Result<(), ApiError> {
        refuse_directory_entry(&self.authorizer().snapshot(), id)?;
        self.limit_own_changes(id, actor)?;
        if update.email.is_some() {
            // An empty address is cleaned to `None`, which would remove the address.
            let Some(email) = clean_email(update.email.as_deref())? else {
                return Err(invalid("only an administrator can remove an email address"));
            };
            // The address changes only once the user follows the link that this sends.
            self.request_email_change(id, &email, actor).await?;
        }
        if update.display_name.is_none() && update.given_name.is_none() && update.family_name.is_none() {
            return Ok(());
        }
        let mutation = self.mutate_as(actor, |snapshot| {
            // Fail if the user has been deleted in the meantime.
            user_by_id(snapshot, id)?;
            let mut spec = UserSpec::current(snapshot, id);
            set_if_present(&mut spec.profile.display_name, update.display_name.as_ref());
            set_if_present(&mut spec.profile.given_name, update.given_name.as_ref());
            set_if_present(&mut spec.profile.family_name, update.family_name.as_ref());
            Ok(Plan {
                value: (),
                commit: Commit::default().put_user(snapshot, id, &spec)?,
                action: "user.change-own-profile",
                target: format!("user/{id}"),
                detail: String::new(),
            })
        });
        mutation.await.map(drop)
    }

    /// Changes the caller's password, which ends all of the user's sessions.
    ///
    /// # Errors
    /// 400 for a weak password, 401 if the old one is wrong, 412 if a directory manages the user.
    pub async fn change_password(
        &self,
        context: &OpContext,
        change: &PasswordChange,
        caller: &Caller,
    ) -> Result<WithRevision<()>, ApiError> {
        self.replace_password(
            require_own_user(context)?,
            change,
            &AuditActor::from_context(context),
            caller,
        )
        .await
    }

    /// Changes the password of the browser's user.
    ///
    /// # Errors
    /// As [`Self::change_password`].
    pub async fn change_browser_password(
        &self,
        browser: &Browser,
        change: &PasswordChange,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        self.replace_password(browser.principal(), change, &browser.audit_actor(caller), caller)
            .await
            .map(drop)
    }

    async fn replace_password(
        &self,
        id: PrincipalId,
        change: &PasswordChange,
        actor: &AuditActor,
        caller: &Caller,
    ) -> Result<WithRevision<()>, ApiError> {
        refuse_directory_entry(&self.authorizer().snapshot(), id)?;
        let name = self.username(id);
        let (_, verified_user) = self.verify_password(&name, &change.old_password, caller).await?;
        let hash = self.hash_new_password(&change.new_password, &name).await?;
        self.mutate_as(actor, |snapshot| {
            // The old password was verified outside this transaction. The epoch is a counter that each
            // revocation of the user's credentials raises, so a different value means a revocation since
            // then.
            if user_by_id(snapshot, id)?.epoch != verified_user.epoch {
                return Err(
                    ApiError::new(ErrorKind::Unauthenticated, "the account has changed")
                        .hint("sign in again"),
                );
            }
            let spec = UserSpec {
                revoke_tokens: true,
                ..UserSpec::current(snapshot, id)
            };
            Ok(Plan {
                value: (),
                commit: Commit::default()
                    .put_password(id, &hash)
                    .put_user(snapshot, id, &spec)?,
                action: "user.change-own-password",
                target: format!("user/{id}"),
                detail: String::new(),
            })
        })
        .await
    }

    /// Adds an SSH key of the browser's user.
    ///
    /// # Errors
    /// 400 for an invalid key, 401 for a wrong password, 429 for more than ten keys.
    pub async fn add_browser_ssh_key(
        &self,
        browser: &Browser,
        text: &str,
        password: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        self.confirm_identity(browser, password, caller).await?;
        self.add_ssh_key_of(browser.principal(), text, &browser.audit_actor(caller))
            .await
            .map(drop)
    }

    /// Deletes an SSH key of the browser's user.
    pub async fn delete_browser_ssh_key(
        &self,
        browser: &Browser,
        id: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        self.delete_ssh_key_of(browser.principal(), id, &browser.audit_actor(caller))
            .await
    }

    /// Ends a session of the browser's user.
    pub async fn end_own_session(
        &self,
        browser: &Browser,
        id: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        self.end_sign_in_of(browser.principal(), id, &browser.audit_actor(caller))
            .await
    }

    /// Revokes an API key of the browser's user.
    pub async fn revoke_browser_api_key(
        &self,
        browser: &Browser,
        id: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let user = browser.principal();
        let actor = browser.audit_actor(caller);
        let missing = || no_such("API key", id);
        let id: Uuid = id.parse().map_err(|_| missing())?;
        let mutation = self.mutate_as(&actor, |snapshot| {
            let key = snapshot
                .api_key(id)
                .filter(|key| key.principal == user)
                .ok_or_else(missing)?;
            Ok(Plan {
                value: (),
                commit: Commit::default().replace(api_key_key(id), Some(key), None),
                action: "key.revoke",
                target: format!("user/{user}"),
                detail: format!("key {id} ({})", key.name),
            })
        });
        mutation.await.map(drop)
    }
}
