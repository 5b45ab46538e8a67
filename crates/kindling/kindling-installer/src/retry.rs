//! Retries calls to Kindling, so that an installation survives a temporary outage of the server.

use std::time::Duration;

use hearth_service::rest::RestError;
use hearth_types::ErrorKind;

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns whether Kindling has rejected the request, so that a retry would fail too.
const fn is_permanent(error: &RestError) -> bool {
    matches!(
        error.kind(),
        Some(
            ErrorKind::InvalidArgument
                | ErrorKind::NotFound
                | ErrorKind::AlreadyExists
                | ErrorKind::FailedPrecondition
                | ErrorKind::Unauthenticated
                | ErrorKind::PermissionDenied
        )
    )
}

/// Repeats `call` until it succeeds or fails permanently. There is no time limit.
pub(crate) async fn with_retries<T>(call: impl AsyncFn() -> Result<T, RestError>) -> Result<T, RestError> {
    let mut has_printed_error = false;
    loop {
        match call().await {
            Err(error) if !is_permanent(&error) => {
                if !has_printed_error {
                    println!("hearth: {:#}; retrying", anyhow::Error::from(error));
                }
                has_printed_error = true;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}
