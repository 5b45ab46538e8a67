//! Patience with Kindling: it may be down for a while, and an installation goes on then.

use std::time::Duration;

use hearth_service::rest::RestError;
use hearth_types::ErrorKind;

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_secs(2);

/// Whether asking again is of no use.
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

/// Repeats a call until it is answered, however long that takes.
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
