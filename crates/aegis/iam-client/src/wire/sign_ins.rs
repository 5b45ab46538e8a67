//! API types for listing a user's sessions. On the wire, a session is called a sign-in, and an OAuth client a
//! program.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The type of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SignInKind {
    /// A browser session on the sign-in pages.
    Browser,
    /// An API session, such as that of the command line.
    Cluster,
    /// An OAuth client's session.
    Program,
}

/// A user's session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SignInView {
    /// The ID.
    pub id: String,
    /// The type of session.
    pub kind: SignInKind,
    /// The OAuth client that holds it. Absent for a browser.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub program: String,
    /// The browser's IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Start time, in Unix milliseconds.
    pub began_ms: u64,
    /// When it expires unless it is used, in Unix milliseconds.
    pub end_ms: u64,
}
