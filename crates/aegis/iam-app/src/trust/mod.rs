//! What the cluster's services trust: token signing keys, issuer URLs, the CA and its certificates, and the
//! rotation of these keys.

pub(crate) mod authorities;
pub(crate) mod certificate_grants;
mod certificates;
pub(crate) mod issuers;
mod node_url;
mod rotation;
mod signing;
