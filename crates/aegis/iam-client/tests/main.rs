//! The integration tests of iam-client, linked as one binary.

mod authorizer;
mod credentials;
mod projects;
mod revocation;
mod unreadable;
