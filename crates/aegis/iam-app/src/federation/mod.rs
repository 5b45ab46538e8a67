//! Federation with external OpenID Connect identity providers: users sign in through them, and workloads
//! exchange their tokens (decision 0064).
//!
//! An external identity maps to a local principal only through a link from the provider's `sub` claim, never
//! through a name in its tokens. A verified email address creates a link only if an administrator has enabled
//! that.

mod accounts;
mod claims;
mod links;
pub(crate) mod login;
mod providers;
mod settings;
mod workloads;
