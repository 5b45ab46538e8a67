//! Connects a VM's NICs to networks. The stored form of a NIC is called a port. Requests on the networks
//! themselves are in `plasmavmc-networks`.

pub mod bridged;
pub mod copy;
pub mod draft;
pub mod lookup;
pub(crate) mod readdress;
pub mod saved_addresses;
