//! The Aegis server: users, organisations, projects and roles; sign-in and tokens; the cluster's certificate
//! authority; and the audit log.
//!
//! Aegis does not know the resources of other services. It publishes policy records (`iam_client::records`),
//! from which every server makes its own authorization decisions. No server calls Aegis to authorize a
//! request, so an outage of Aegis only stops sign-ins and changes to permissions.
//!
//! Entry points: [`run`] starts the server from a [`Config`]. [`app::Aegis`] is the application logic,
//! [`api`] is its HTTP layer and [`store::Store`] is its storage. The application logic and the storage are
//! in `iam-app`.
//!
//! Invariants: handlers leave all decisions to the application logic. Token requests and authorization checks
//! do not run through this crate, because the `release` profile compiles it with little optimisation.

pub mod api;
mod audit_tasks;
mod config;
mod key_tasks;
mod project_tasks;
mod server;
mod user_tasks;

pub use config::{AegisConfig, Config};
pub use iam_app::{self as app, seal, store};
pub use server::{RunError, run};
