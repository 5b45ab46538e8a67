//! The addresses of the services that store projects' resources.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use hearth_service::tls::Identity;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct Services {
    /// Aegis's certificate, and each role's `host:port` addresses.
    pub(crate) endpoints: OnceLock<(Identity, BTreeMap<String, Vec<String>>)>,
    /// Notified when a service has missed a project's deletion or restoration.
    pub(crate) out_of_sync: Notify,
}
