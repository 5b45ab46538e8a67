//! Self-registration: a visitor proves an email address, and then creates an account.
//!
//! ```text
//!  address ──> pending registration ──link by email──> password ──> user, signed in
//! ```
//!
//! The visitor chooses the password only after opening the link. An anonymous request therefore reserves no
//! name, costs no password hash, and puts no text into the message. Nor can it prepare an account, with a
//! password that the requester knows, for somebody else to confirm.
//!
//! The address is also the username. Imports, SCIM and applications recognise users by name, so a visitor who
//! could choose one would get the groups and the data of whoever has that name elsewhere.

mod complete;
mod request;

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::names::{self, FoldedName, NameKind};
use iam_client::Snapshot;

pub use complete::{CompletedRegistration, NewAccount};

use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::policy::paths::find_by_login_name;

/// Applications that come from Keycloak recognise a client's own tokens by a username with this prefix.
const SERVICE_ACCOUNT_PREFIX: &str = "service-account-";

/// Registration pauses while there is no SMTP server.
fn is_open(snapshot: &Snapshot) -> bool {
    let settings = snapshot.sign_in_settings();
    settings.self_registration && settings.sends_email
}

fn require_open(snapshot: &Snapshot) -> Result<(), ApiError> {
    if is_open(snapshot) {
        return Ok(());
    }
    Err(
        ApiError::new(ErrorKind::NotFound, "self-registration is turned off")
            .hint("ask an administrator for an account"),
    )
}

/// Refuses an address that cannot be a username.
fn check_as_username(email: &str) -> Result<(), ApiError> {
    let refusal = |reason: &str| {
        invalid(format!("this address cannot be a username: {reason}")).hint("use another address")
    };
    let username = names::validate(email, NameKind::User).map_err(|error| refusal(&error.to_string()))?;
    if FoldedName::new(&username)
        .as_str()
        .starts_with(SERVICE_ACCOUNT_PREFIX)
    {
        return Err(refusal(&format!("`{SERVICE_ACCOUNT_PREFIX}` is reserved")));
    }
    Ok(())
}

/// Returns whether a user already signs in with `email`, as an address or as a username.
fn is_email_taken(snapshot: &Snapshot, email: &str) -> bool {
    find_by_login_name(snapshot, email).is_some()
}

impl Aegis {
    /// Whether visitors can create an account.
    #[must_use]
    pub fn offers_registration(&self) -> bool {
        is_open(&self.authorizer().snapshot())
    }

    /// Fails with 404 unless visitors can create an account.
    pub fn require_registration(&self) -> Result<(), ApiError> {
        require_open(&self.authorizer().snapshot())
    }
}
