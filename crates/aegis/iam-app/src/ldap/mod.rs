//! LDAP and Active Directory integration. The entry point is [`Ldap`].
//!
//! Aegis never writes to a directory. User passwords are checked with a bind and never stored.

mod client;
mod directories;
mod entries;
mod pin;
mod settings;
mod sync;
pub(crate) mod validity;

pub use directories::Ldap;
