//! The agent's health report for the monitor. The JSON field names must stay stable, because monitors of
//! other releases read them.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use plasmavmc_client::agent::PoolUsage;
use serde_json::{Value, json};

use crate::holdings::scan_volumes;
use crate::node::Node;
use crate::volumes::{DISK_FILE, check_layers};

const CEPH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// The state of the node's file-based storage.
struct StorageScan {
    /// The ids of the volumes that have all their layers.
    intact_volumes: Vec<String>,
    shared_mounted: bool,
    /// Set if the directory for shared volumes is not on permanent storage. Holds the reason.
    shared_volatility: Option<String>,
    pools: Vec<PoolUsage>,
}

fn scan_storage(node: &Node) -> StorageScan {
    let roots = node.volumes.roots();
    let mut intact_volumes = Vec::new();
    for root in &roots {
        for volume in scan_volumes(&root.class, &root.dir) {
            let disk_file = root.dir.join(&volume.volume_id).join(DISK_FILE);
            if check_layers(&disk_file).is_ok() {
                intact_volumes.push(volume.volume_id);
            }
        }
    }
    StorageScan {
        intact_volumes,
        shared_mounted: roots.iter().any(|root| root.class == "shared"),
        shared_volatility: node.volumes.shared_volatility().map(|reason| reason.to_string()),
        pools: node.volumes.pool_usage(),
    }
}

pub(crate) async fn report(State(node): State<Arc<Node>>) -> Result<Json<Value>, StatusCode> {
    let scan_node = node.clone();
    // Scan on a blocking thread, because a shared directory may hang.
    let scan = tokio::task::spawn_blocking(move || scan_storage(&scan_node));

    let (findings, probes) = tokio::join!(node.network.host_findings(), node.network.probe_networks());
    let mut network = Vec::new();
    for finding in findings {
        network.push(json!({
            "check": finding.check,
            "cause": finding.cause,
            "fix": finding.remedy,
            "project": finding.project.unwrap_or_default(),
        }));
    }

    let storage = scan.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    let mut pools = Vec::new();
    // Only named pools are listed. The first entry is the data directory's pool.
    for pool in storage.pools.iter().skip(1) {
        pools.push(json!({
            "name": pool.name,
            "total_bytes": pool.total_bytes,
            "free_bytes": pool.free_bytes,
            "error": pool.error,
            "has_failed": node.volumes.pool_failure(&pool.name).is_some(),
        }));
    }

    Ok(Json(json!({
        "pools": pools,
        "node": node.config.node,
        "volumes": storage.intact_volumes,
        "rbd_volumes": rbd_volumes(&node).await,
        "shared_mounted": storage.shared_mounted,
        "shared_volatility": storage.shared_volatility,
        "blocked_merges": node.blocked_merges.causes(),
        "unavailable_hypervisors": unavailable_hypervisors(&node),
        "network": network,
        "network_probes": probes,
    })))
}

/// Returns the reason for each hypervisor that the operator has configured, but that this node does not offer.
fn unavailable_hypervisors(node: &Node) -> BTreeMap<&'static str, String> {
    let configured = node
        .registry
        .iter()
        .filter(|backend| node.config.hypervisors.contains_key(backend.name()));
    configured
        .filter_map(|backend| Some((backend.name(), crate::host::unavailable_reason(node, &**backend)?)))
        .collect()
}

/// Lists the RBD volumes. Returns `None` if Ceph is not configured or does not respond.
async fn rbd_volumes(node: &Node) -> Option<Vec<plasmavmc_hypervisor::DiskId>> {
    let ceph = node.volumes.ceph.as_ref()?;
    let listing = tokio::time::timeout(CEPH_TIMEOUT, ceph.pool.volume_ids())
        .await
        .ok()?;
    listing.ok()
}
