//! Which path serves UDP on each interface.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use serde::Serialize;

/// The path that serves UDP on one interface. The monitor reads these fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct InterfaceStatus {
    pub interface: String,
    /// `native` or `generic`. Empty while the sockets serve.
    pub mode: &'static str,
    pub queues: usize,
    /// Why the sockets serve.
    pub problem: Option<String>,
}

/// The status of each configured interface.
#[derive(Debug, Default)]
pub struct XdpStatus(Mutex<BTreeMap<String, InterfaceStatus>>);

impl XdpStatus {
    pub fn list(&self) -> Vec<InterfaceStatus> {
        let statuses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        statuses.values().cloned().collect()
    }

    /// Records a status, and logs it if it has changed.
    pub(super) fn set(&self, status: InterfaceStatus) {
        let mut statuses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if statuses.get(&status.interface) == Some(&status) {
            return;
        }
        let interface = &status.interface;
        match &status.problem {
            Some(problem) => tracing::warn!(interface, problem, "the sockets serve UDP in place of AF_XDP"),
            None => tracing::info!(
                interface,
                mode = status.mode,
                queues = status.queues,
                "AF_XDP serves UDP"
            ),
        }
        statuses.insert(interface.clone(), status);
    }
}
