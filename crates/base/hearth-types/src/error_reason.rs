//! Machine-readable codes that distinguish errors of the same kind.

/// The specific cause of a failed request, where the [kind](crate::ErrorKind) is not precise enough. Newer
/// releases may add reasons, so clients store them as strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorReason {
    /// The request's `If-Match` header does not match the resource's ETag.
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

    /// Returns the code used in JSON bodies.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::EtagMismatch => "etag_mismatch",
            Self::CredentialsTokenRequired => "credentials_token_required",
            Self::ExceedsEveryNode => "exceeds_every_node",
        }
    }
}
