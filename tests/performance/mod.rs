//! Resource use of an idle cluster.

pub(crate) mod idle;
