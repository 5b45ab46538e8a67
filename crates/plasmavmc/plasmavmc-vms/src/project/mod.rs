//! Requests on a project as a whole: its event stream, its quota and its metered usage.

pub mod event;
pub mod quota;
pub mod usage;
