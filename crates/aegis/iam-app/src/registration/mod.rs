//! Self-registration: a visitor proves an email address, and then creates an account.
//!
//! ```text
//!  address ──> pending registration ──link by email──> username and password ──> user, signed in
//! ```
//!
//! The visitor chooses the username and the password only after opening the link. An anonymous request
//! therefore reserves no name, costs no password hash, and puts no text into the message. Nor can it prepare an
//! account, with a password that the requester knows, for somebody else to confirm.

mod complete;
mod request;

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::Snapshot;

pub use complete::{CompletedRegistration, NewAccount, RegistrationDetails};

use crate::aegis::Aegis;
use crate::policy::paths::find_by_login_name;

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
