//! The PlasmaVMC server. It serves the REST API for VMs, images and nodes, and the hub, which is the endpoint
//! that node agents connect to. It also runs the scheduler and the background reconcilers.
//!
//! It does not know how a guest is run (the agent does that), how permissions are stored (Aegis), or how DNS
//! queries are answered (FlashDNS). The only host state that it manages is the image directory.
//!
//! Entry points: [`Config`] and [`run`]; [`serve`] with [`ServerParts`] for tests; [`openapi_json`].
//!
//! A request to create a VM takes this path:
//!
//! 1. `http/vms.rs` parses it.
//! 2. `plasmavmc_vms::vm::create` checks permissions, validates it, and places the VM with `plasmavmc-core`.
//! 3. `plasmavmc-store` writes the VM in one transaction, and the server responds with 202.
//! 4. The hub's session with the node sends the VM to the agent.
//! 5. `plasmavmc_store::vm::observe` records the agent's reports and publishes the VM's DNS name.
//!
//! Invariants:
//!
//! - No request reaches the store without a permission check. A handler gets the store from the methods of
//!   `plasmavmc_vms::App` that check a permission. `App::store` checks none, and is for background work.
//! - Every change is one transaction, guarded by the revisions that its decision was based on.
//! - Any number of replicas may run.
//! - A deleted VM's resources are freed only when its node reports it as gone in the VM's current epoch. The
//!   epoch counts the VM's placements on a node, so a report from an earlier placement frees nothing.

mod background;
mod damaged_copies;
mod health;
mod http;
mod removal;
mod run;

pub use http::openapi_json;
pub use plasmavmc_hub::config::{Config, PlasmaConfig};
pub use run::{RunError, ServerParts, run, serve};
