//! Who may do what: roles, role bindings, deny policies and permission boundaries, and queries about them.

mod applications;
pub(crate) mod authzen;
mod bindings;
mod boundaries;
mod denies;
mod queries;
mod roles;
mod simulation;
