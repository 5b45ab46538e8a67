//! Request handling and background work for VMs, volumes, images and nodes.
//!
//! This crate does not know about HTTP routes or backup repositories.
//!
//! Entry points: [`App`], [`dispatch::request`], and one module per resource.
//!
//! Invariants: a request reaches the store only through a permission check ([`App::authorize_in_project`],
//! [`App::authorize_in_cluster`]).
//!
//! # Layers
//!
//! A module imports only from modules that follow it in this table.
//!
//! | layer | modules |
//! |---|---|
//! | work across resources | [`orphan`], [`trash`], [`operation`], [`project`], [`metrics`], [`reconcile`] |
//! | the path of a request that changes a VM or volume | [`dispatch`] |
//! | resources: their requests and planners | [`adopt`], [`node`], [`vm`], [`volume`], [`image`], [`network`] |
//! | long-running work; planned changes and their admission | [`jobs`], [`change`] |
//! | API responses, node requirements, lookups by name and ID | [`wire`], [`placement`], [`lookup`], [`references`] |
//! | shared state and errors | [`app`], [`error`] |

#![allow(missing_debug_implementations, reason = "internal to plasmavmc-server")]

pub mod adopt;
pub mod app;
pub mod change;
pub mod discovery;
pub mod dispatch;
pub mod error;
pub mod image;
pub mod jobs;
pub mod lookup;
pub mod metrics;
pub mod network;
pub mod node;
pub mod operation;
pub mod orphan;
pub mod overview;
pub mod placement;
pub mod project;
pub mod reconcile;
pub mod references;
pub mod trash;
mod usage_cache;
pub mod vm;
pub mod volume;
pub mod wire;

pub use self::app::{App, Scope};
