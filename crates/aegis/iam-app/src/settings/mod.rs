//! Cluster-wide settings for sign-in and email.

mod mail;
pub(crate) mod sign_in;
