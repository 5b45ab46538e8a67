//! A verified browser session, and the CSRF tokens that are derived from its cookie.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_types::{Name, PrincipalId};
use iam_authn::Secret;
use iam_authz::Subject;

use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::store::openid_records::{AuthenticationEvent, BrowserRecord};
use crate::store::records::VERSION;

/// A browser session whose cookie has been verified.
#[derive(Clone, Debug)]
pub struct Browser {
    pub(crate) handle: String,
    pub(crate) principal: PrincipalId,
    /// The user's credential epoch at sign-in. Raising the user's epoch ends the session.
    pub(crate) epoch: u64,
    /// When and with which factors the user signed in.
    pub(crate) proof: AuthenticationEvent,
    pub(crate) name: Name,
    pub(crate) username: String,
    pub(crate) cookie: Secret,
    /// Whether the user chose "Remember me".
    pub(crate) remembered: bool,
}

impl Browser {
    /// Returns the session ID, which is the suffix of the record's key. It is not secret.
    #[must_use]
    pub fn handle(&self) -> &str {
        &self.handle
    }

    /// Returns the principal name of the signed-in user.
    #[must_use]
    pub const fn name(&self) -> &Name {
        &self.name
    }

    /// Returns the username for display.
    #[must_use]
    pub fn username(&self) -> &str {
        &self.username
    }

    /// Returns the value of the session cookie.
    #[must_use]
    pub fn cookie(&self) -> String {
        self.cookie.reveal()
    }

    /// Returns the ID of the signed-in user.
    #[must_use]
    pub const fn principal(&self) -> PrincipalId {
        self.principal
    }

    /// Returns when the user presented a second factor, in Unix seconds.
    pub(crate) fn mfa_at(&self) -> Option<u64> {
        self.proof.is_mfa().then_some(self.proof.at_s)
    }

    /// Returns when the user signed in, in Unix seconds.
    pub(crate) const fn auth_at(&self) -> u64 {
        self.proof.at_s
    }

    /// Returns the user as the actor of an audit event.
    pub(crate) fn audit_actor(&self, caller: &Caller) -> AuditActor {
        AuditActor {
            credential: "browser".to_owned(),
            ..AuditActor::principal(&Subject::User(self.principal), self.name.as_str(), caller)
        }
    }

    /// Returns the first factor as an `amr` value (RFC 8176), in which `pwd` is a password.
    pub(crate) fn first_method(&self) -> &str {
        self.proof.methods.first().map_or("pwd", String::as_str)
    }

    /// Describes a two-factor sign-in for the audit log.
    pub(crate) fn describe_two_factors(&self, second: &str) -> String {
        let first = if self.first_method() == "pwd" {
            "password"
        } else {
            "another provider"
        };
        format!("by {first} and {second}")
    }

    /// Builds the record that stores this session until `end_ms`.
    pub(crate) fn record(&self, end_ms: u64, caller: &Caller) -> BrowserRecord {
        BrowserRecord {
            v: VERSION,
            cookie: self.cookie.hash(),
            principal: self.principal,
            epoch: self.epoch,
            proof: self.proof.clone(),
            address: caller.origin.address.to_string(),
            end_ms,
            remembered: self.remembered,
        }
    }

    fn csrf_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.cookie.reveal().as_bytes())
    }

    /// Returns the CSRF token for a form. It is an HMAC of the page and content under the session cookie, so
    /// another site cannot compute it and it is not valid for any other request.
    #[must_use]
    pub fn form_token(&self, page: &str, content: &str) -> String {
        let tag = hmac::sign(&self.csrf_key(), format!("{page}\n{content}").as_bytes());
        URL_SAFE_NO_PAD.encode(tag)
    }

    /// Returns whether `token` is the [`Self::form_token`] for this page and content.
    #[must_use]
    pub fn verify_form_token(&self, page: &str, content: &str, token: &str) -> bool {
        let tag = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
        hmac::verify(&self.csrf_key(), format!("{page}\n{content}").as_bytes(), &tag).is_ok()
    }
}
