//! The second step of a registration: the holder of the link creates the account.

use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::{Secret, SecretKind};
use iam_authz::Subject;
use uuid::Uuid;

use super::{is_email_taken, require_open};
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::ldap::Ldap;
use crate::mutate::Plan;
use crate::policy::provision::UserSpec;
use crate::sessions::browser::Browser;
use crate::sign_in::browser::{AMR_PASSWORD, AuthenticatedUser, BrowserSignIn};
use crate::store::user_records::{PendingRegistrationRecord, REGISTRATIONS};
use crate::store::{Commit, StoredEntry};

/// What a visitor entered for the new account.
#[derive(Clone, Copy)]
pub struct NewAccount<'a> {
    pub given_name: &'a str,
    pub family_name: &'a str,
    pub password: &'a str,
}

/// The sign-in of a user who has just registered.
pub struct CompletedRegistration {
    pub signed_in: BrowserSignIn,
    /// The path of the page from which the registration started.
    pub return_to: String,
}

impl NewAccount<'_> {
    fn to_spec(self, email: &str) -> UserSpec {
        let mut spec = UserSpec::default();
        email.clone_into(&mut spec.name);
        spec.profile.given_name = Some(self.given_name.to_owned());
        spec.profile.family_name = Some(self.family_name.to_owned());
        spec.profile.display_name = Some(format!("{} {}", self.given_name.trim(), self.family_name.trim()));
        spec.profile.email = Some(email.to_owned());
        spec.profile.email_verified = true;
        spec
    }
}

/// The single error for a link that is forged, used or expired.
fn invalid_link() -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        "this link is invalid, has expired or was already used",
    )
    .hint("register again")
}

fn email_taken() -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "an account with this address already exists",
    )
    .hint("sign in with it, or ask an administrator")
}

impl Aegis {
    async fn verify_registration(
        &self,
        token: &str,
    ) -> Result<(StoredEntry, PendingRegistrationRecord), ApiError> {
        self.require_registration()?;
        let token = Secret::parse(SecretKind::UserLink, token.trim()).map_err(|_| invalid_link())?;
        let stored = self
            .store()
            .get(&format!("{REGISTRATIONS}{}", token.handle()))
            .await?;
        let stored = stored.ok_or_else(invalid_link)?;
        let record: PendingRegistrationRecord = stored.read()?;
        if !record.token.matches(&token.hash()) || now_ms() >= record.end_ms {
            return Err(invalid_link());
        }
        Ok((stored, record))
    }

    /// Returns the address that a link verifies, without using the link up.
    ///
    /// # Errors
    /// 404 for an invalid link, or if registration is off.
    pub async fn registration_email(&self, token: &str) -> Result<String, ApiError> {
        let (_, record) = self.verify_registration(token).await?;
        Ok(record.email)
    }

    /// Creates the account of a registration link, and signs the browser in.
    ///
    /// # Errors
    /// 400 for a weak password, which leaves the link valid; 404 for an invalid link; 412 if the address has an
    /// account; 429 after too many attempts.
    pub async fn complete_registration(
        &self,
        token: &str,
        account: NewAccount<'_>,
        previous_session: Option<&Browser>,
        caller: &Caller,
    ) -> Result<CompletedRegistration, ApiError> {
        let (stored, record) = self.verify_registration(token).await?;
        self.inner
            .self_service_limiter
            .admit_request(caller.origin.address)?;
        let email = &record.email;
        // A local user with an LDAP user's address would keep that user from signing in.
        if Ldap::new(self).has_user(email).await? {
            return Err(email_taken());
        }
        let hash = self.hash_new_password(account.password, email).await?;

        let id = PrincipalId::from_uuid(Uuid::now_v7());
        let spec = account.to_spec(email);
        let actor = AuditActor {
            credential: "link".to_owned(),
            ..AuditActor::principal(&Subject::User(id), email, caller)
        };
        let creation = self.mutate_as(&actor, |snapshot| {
            require_open(snapshot)?;
            if is_email_taken(snapshot, email) {
                return Err(email_taken());
            }
            // The link is used up in the transaction that creates the user.
            let commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .delete(&stored.key)
                .put_password(id, &hash);
            let (commit, user) =
                commit
                    .put_and_return_user(snapshot, id, &spec)
                    .map_err(|error| match error.kind {
                        // That error would name the other user.
                        ErrorKind::AlreadyExists => email_taken(),
                        _ => error,
                    })?;
            Ok(Plan {
                value: user,
                commit: commit.join_default_groups(snapshot, id)?,
                action: "user.register",
                target: format!("user/{id}"),
                detail: email.clone(),
            })
        });
        let created = creation.await?.value;

        let user = AuthenticatedUser {
            principal: id,
            account: &created,
            remember: false,
        };
        let signed_in = self
            .after_first_factor(user, AMR_PASSWORD, "by registration", previous_session, caller)
            .await?;
        Ok(CompletedRegistration {
            signed_in,
            return_to: record.return_to,
        })
    }
}
