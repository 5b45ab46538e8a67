//! The secondaries that rejected a zone's last NOTIFY, for the health report.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
};

use flashdns_core::DnsName;

type Codes = BTreeMap<(DnsName, SocketAddr), u8>;

/// At most one entry for each configured secondary of a zone.
#[derive(Debug, Default)]
pub struct Rejections(Mutex<Codes>);

impl Rejections {
    fn lock(&self) -> MutexGuard<'_, Codes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record(&self, zone: &DnsName, secondary: SocketAddr, rcode: u8) {
        let key = (zone.clone(), secondary);
        if rcode == 0 {
            self.lock().remove(&key);
        } else if self.lock().insert(key, rcode) != Some(rcode) {
            tracing::warn!(%zone, %secondary, rcode = name(rcode), "a secondary rejected NOTIFY");
        }
    }

    /// Each zone and secondary, with the response code.
    pub fn list(&self) -> Vec<(DnsName, SocketAddr, &'static str)> {
        self.lock()
            .iter()
            .map(|((zone, secondary), rcode)| (zone.clone(), *secondary, name(*rcode)))
            .collect()
    }

    pub(super) fn retain(&self, is_configured: impl Fn(&DnsName, SocketAddr) -> bool) {
        self.lock()
            .retain(|(zone, secondary), _| is_configured(zone, *secondary));
    }
}

const fn name(rcode: u8) -> &'static str {
    match rcode {
        1 => "FORMERR",
        2 => "SERVFAIL",
        3 => "NXDOMAIN",
        4 => "NOTIMP",
        5 => "REFUSED",
        9 => "NOTAUTH",
        _ => "an error",
    }
}
