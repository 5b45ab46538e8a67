//! Tests that the data of Chainfire and FlareDB survives damage, late mounts, full disks and the removal of machines.

mod damage;
mod one_node;
mod removal;
