//! The node in a data directory: its spec, processes, ports and files.

pub(crate) use hearth_node::Layout;
