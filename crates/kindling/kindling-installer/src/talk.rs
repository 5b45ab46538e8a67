//! Retries calls to Kindling, so that an installation survives a temporary outage of the server.

use std::time::Duration;

use hearth_service::rest::RestError;
use hearth_types::ErrorKind;

const PAUSE: Duration = Duration::from_secs(2);

/// Returns whether Kindling has rejected the request, so that a retry would fail too.
const fn is_refusal(error: &RestError) -> bool {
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
pub(crate) async fn patiently<T>(call: impl AsyncFn() -> Result<T, RestError>) -> Result<T, RestError> {
    let mut said = false;
    loop {
        match call().await {
            Err(error) if !is_refusal(&error) => {
                if !said {
                    println!("hearth: {:#}; retrying", anyhow::Error::from(error));
                }
                said = true;
                tokio::time::sleep(PAUSE).await;
            }
            answer => return answer,
        }
    }
}
