//! Cluster-wide settings for sign-in and email.

pub(crate) mod lifetimes;
mod mail;
pub(crate) mod sign_in;
