//! Bounds the work of one import, and keeps it off the threads that serve requests.

use hearth_service::error::ApiError;
use iam_client::wire::people::ImportOptions;

use super::writer::Password;
use crate::errors::invalid;

pub(crate) const MAX_USERS: usize = 100_000;
/// Maximum number of plaintext passwords, and of invitations, in one import. Hashing a password and creating
/// an invitation are slow, and the request waits for both.
const MAX_SLOW_USERS: usize = 2000;

pub(crate) fn limit_plain_passwords<'a>(
    passwords: impl Iterator<Item = &'a Password>,
) -> Result<(), ApiError> {
    let plain_passwords = passwords.filter(|password| matches!(password, Password::Plain(_)));
    if plain_passwords.count() > MAX_SLOW_USERS {
        return Err(invalid(format!(
            "the file has more than {MAX_SLOW_USERS} passwords in plain text"
        ))
        .hint("split it"));
    }
    Ok(())
}

pub(crate) fn limit_invitations(options: &ImportOptions, count: usize) -> Result<(), ApiError> {
    if count > MAX_SLOW_USERS && (options.invite == Some(true) || options.send_email == Some(true)) {
        return Err(
            invalid(format!("one import invites at most {MAX_SLOW_USERS} users"))
                .hint("import without invitations, then invite with smaller CSV files"),
        );
    }
    Ok(())
}

/// Runs CPU-heavy work, which may take seconds, on a blocking thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| ApiError::internal("processing the file", error))?
}
