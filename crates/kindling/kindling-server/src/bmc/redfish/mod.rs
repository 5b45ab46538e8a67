//! A Redfish client (DMTF DSP0266) for the power and boot control of one `ComputerSystem`.
//!
//! Resources are read as plain JSON, because BMCs omit properties or set them to null at will. Credentials go only to the
//! registered origin, and only after its certificate has been verified.

mod boot;
mod connection;
mod error;
mod power;
mod system;
mod tls;

pub(super) use connection::{Connection, Target, with_connection};
pub(super) use error::RedfishError;
pub(super) use tls::{Trust, parse_roots};
