//! Import and export of Keycloak realm files.
//!
//! | Keycloak | Aegis |
//! |---|---|
//! | a user's `id` | the user's ID, so every build issues the same `sub` |
//! | the group `/staff/dev` | the group `staff/dev`, a member of `staff` |
//! | a role | the group `role:NAME` or `role@CLIENT:NAME`, whose members are the users, groups and composite roles that have it |
//! | the realm | a realm, whose users are the members of the group `realm:NAME` |
//! | a client scope with its mappers and scope mappings | a client scope with claims, audiences and required roles |
//! | a client's own mappers | the client scope `CLIENT-dedicated` |
//!
//! An import only changes what an earlier import of the same realm created, and never grants a cluster role.
//! It is first run against a copy of the policy. Anything that cannot be imported is skipped and reported.

mod client_options;
mod clients;
mod completion;
mod credentials;
mod dry_run;
pub(super) mod export;
mod file;
mod groups;
pub(super) mod importer;
mod issuer;
mod mappers;
mod native;
mod reader;
mod scopes;
mod settings;
mod skipped;
mod upgrade;
mod users;
