//! Authentication of users with passwords, one-time codes and passkeys.

pub(crate) mod browser;
mod failures;
mod mfa;
pub(crate) mod passkeys;
mod password;
pub(crate) mod totp;
