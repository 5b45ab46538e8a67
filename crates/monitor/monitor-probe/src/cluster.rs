//! Gathers the facts of all machines.

use std::time::Duration;

use futures::StreamExt;
use hearth_service::clock::now_ms;
use monitor_core::HealthReport;
use monitor_core::facts::{ClusterFacts, Contact, Machine, NodeFacts, clock_offset_ms};
use serde::Serialize;

use crate::http::{NO_QUERY, is_listening, parse};
use crate::{Member, Probe, paths};

/// Timeout for a request to another monitor.
const PEER_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of machines queried concurrently.
pub(crate) const CONCURRENT_MACHINES: usize = 64;
/// Delay before rechecking a missing volume. It lets a creation or deletion reach both the record and the
/// disk.
const VOLUME_RECHECK_DELAY: Duration = Duration::from_secs(1);

impl Probe {
    /// Checks every machine that this node may query.
    pub async fn health(&self) -> (ClusterFacts, HealthReport) {
        let facts = self.cluster_facts().await;
        let report = HealthReport::from_facts(&facts);
        // Records and files are not read atomically, so a missing file is reported only if a second check
        // confirms it.
        let has_missing_volume = report
            .findings
            .iter()
            .any(|finding| finding.check == "volume-missing");
        if !has_missing_volume {
            return (facts, report);
        }
        tokio::time::sleep(VOLUME_RECHECK_DELAY).await;
        let facts = self.cluster_facts().await;
        let report = HealthReport::from_facts(&facts);
        (facts, report)
    }

    async fn cluster_facts(&self) -> ClusterFacts {
        let members = self.members().await;
        let requests: Vec<_> = members.iter().map(|member| self.machine_facts(member)).collect();
        let machines: Vec<Machine> = futures::stream::iter(requests)
            .buffered(CONCURRENT_MACHINES)
            .collect()
            .await;
        ClusterFacts {
            machines,
            observer: self.layout.spec.name.to_string(),
            now_ms: now_ms(),
            local_only: self.is_compute_only(),
        }
    }

    async fn machine_facts(&self, member: &Member) -> Machine {
        Machine {
            name: member.name.clone(),
            address: member
                .address
                .map(|address| address.to_string())
                .unwrap_or_default(),
            roles: member.roles.iter().map(ToString::to_string).collect(),
            contact: self.contact(member).await,
        }
    }

    async fn contact(&self, member: &Member) -> Contact {
        if self.is_self(member) {
            let facts = Box::pin(self.node_facts()).await;
            return Contact::Reported {
                facts: Box::new(facts),
                clock_offset_ms: 0,
            };
        }
        let sent_ms = now_ms();
        let body = self.query_peer(member, paths::FACTS, NO_QUERY).await;
        match body.and_then(|body| parse::<NodeFacts>(&body)) {
            Ok(facts) => {
                let request_interval_ms = (sent_ms, now_ms());
                let handling_interval_ms = (facts.started_ms, facts.finished_ms);
                Contact::Reported {
                    clock_offset_ms: clock_offset_ms(request_interval_ms, handling_interval_ms),
                    facts: Box::new(facts),
                }
            }
            Err(reason) => {
                // If another service of the machine is listening, only its monitor has failed.
                if let Some(addresses) = member.probe_addresses()
                    && is_listening(addresses.service).await
                {
                    Contact::Unmonitored(reason)
                } else {
                    Contact::Unreachable(reason)
                }
            }
        }
    }

    /// Requests `path` from the other control-plane monitors. Returns the node name and response body of each
    /// that responds within `timeout`.
    pub async fn query_monitors(&self, path: &str, timeout: Duration) -> Vec<(String, String)> {
        let mut members = self.cached_members();
        members.retain(|member| member.has_control_plane() && !self.is_self(member));
        let requests = members.into_iter().map(|member| async move {
            let address = member.probe_addresses()?.monitor;
            let body = self.http.text(address, path, NO_QUERY, timeout).await.ok()?;
            Some((member.name, body))
        });
        futures::future::join_all(requests)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Requests `path` from the monitor of `member`. Returns the response body, or the reason for the
    /// failure.
    pub(crate) async fn query_peer(
        &self,
        member: &Member,
        path: &str,
        query: &(impl Serialize + Sync + ?Sized),
    ) -> Result<String, String> {
        let addresses = member.probe_addresses().ok_or("it has no address")?;
        self.http.text(addresses.monitor, path, query, PEER_TIMEOUT).await
    }
}
