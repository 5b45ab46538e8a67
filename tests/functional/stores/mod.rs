//! The data of Chainfire and FlareDB outlasts late mounts, full disks and the removal of machines.

mod one_node;
mod removal;
