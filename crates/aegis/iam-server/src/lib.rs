//! Aegis: users, organisations, projects, roles; sign-in and tokens; the cluster's certificate authority; the trail of
//! who did what.
//!
//! What it does not know: any other service's resources. It publishes records (`iam_client::records`) that every
//! server decides over by itself; nobody asks Aegis at run time, so nothing stops when Aegis does but sign-ins and
//! changes of rights.
//!
//! Entry points: [`run`] with a [`Config`]; [`app::Aegis`] is the application (no HTTP), [`api`] the HTTP around it,
//! [`store::Store`] its storage. The application and its storage are in `iam-app`.
//!
//! Invariants: handlers decide nothing; token requests and authorization checks do not run through this crate, which
//! `release` leaves unoptimised.

pub mod api;
mod audit_tasks;
mod config;
mod key_tasks;
mod project_tasks;
mod server;
mod user_tasks;

pub use config::{AegisConfig, Config};
pub use iam_app::{app, seal, store};
pub use server::{RunError, run};
