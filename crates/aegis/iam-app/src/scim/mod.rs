//! A SCIM 2.0 service provider (RFC 7644) over the cluster's users and groups. Every change passes the same permission and
//! privilege-escalation checks as in the REST API.

mod error;
mod filter;
mod kind;
mod patch;
mod provider;
mod request;
mod resources;
mod revoke;
mod schema;

pub use error::ScimType;
pub use kind::Kind;
pub use provider::{ScimProvider, Write};
pub use request::{parse_body, parse_query};
