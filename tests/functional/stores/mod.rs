//! Tests that the data of Chainfire and FlareDB survives late mounts, full disks and the removal of machines.

mod one_node;
mod removal;
