//! The codes by which programs tell apart errors of one kind.

/// Why a request failed, where the [kind](crate::ErrorKind) is not precise enough. Later releases add reasons, so
/// clients keep them as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorReason {
    /// The request's `If-Match` does not hold.
    EtagMismatch,
    /// An ordinary access token may not create or export credentials.
    CredentialsTokenRequired,
    /// No node could run the VM even if it were empty.
    ExceedsEveryNode,
}

impl ErrorReason {
    /// Every reason, for documentation.
    pub const ALL: [Self; 3] = [
        Self::EtagMismatch,
        Self::CredentialsTokenRequired,
        Self::ExceedsEveryNode,
    ];

    /// The code in JSON bodies.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::EtagMismatch => "etag_mismatch",
            Self::CredentialsTokenRequired => "credentials_token_required",
            Self::ExceedsEveryNode => "exceeds_every_node",
        }
    }
}
