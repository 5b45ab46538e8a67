//! The result type of all checks.

/// A rule violation, as the message that is printed.
pub(super) type Finding = String;
