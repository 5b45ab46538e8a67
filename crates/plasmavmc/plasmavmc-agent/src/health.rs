//! The agent's health report for the monitor. The JSON field names must stay stable, because monitors of
//! other releases read them.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::holdings::scan_volumes;
use crate::node::Node;
use crate::volumes::{DISK_FILE, check_layers};

const CEPH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

pub(crate) async fn report(State(node): State<Arc<Node>>) -> Result<Json<Value>, StatusCode> {
    let scan_node = node.clone();
    // Scan on a blocking thread, because a shared directory may hang.
    let scan = tokio::task::spawn_blocking(move || {
        let roots = scan_node.volumes.roots();
        let intact_volumes = roots.iter().flat_map(|(class, _, root)| {
            let volumes = scan_volumes(class, root).into_iter();
            volumes.filter(|volume| check_layers(&root.join(&volume.volume_id).join(DISK_FILE)).is_ok())
        });
        let volumes: Vec<String> = intact_volumes.map(|volume| volume.volume_id).collect();
        let volatility = scan_node
            .volumes
            .shared_volatility()
            .map(|reason| reason.to_string());
        (
            volumes,
            roots.iter().any(|(class, ..)| class == "shared"),
            volatility,
            scan_node.volumes.pool_usage(),
        )
    });
    let (findings, probes) = tokio::join!(node.network.host_findings(), node.network.probe_networks());
    let findings = findings.into_iter();
    let network =
        findings.map(|finding| json!({ "check": finding.check, "cause": finding.cause, "fix": finding.remedy, "project": finding.project.unwrap_or_default() }));
    let network: Vec<Value> = network.collect();
    let (volumes, shared_mounted, shared_volatility, pools) =
        scan.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    let pools: Vec<_> = pools.iter().skip(1).map(|pool| json!({ "name": pool.name, "total_bytes": pool.total_bytes, "free_bytes": pool.free_bytes, "error": pool.error })).collect();
    Ok(Json(json!({
        "pools": pools,
        "node": node.config.node,
        "volumes": volumes,
        "rbd_volumes": rbd_volumes(&node).await,
        "shared_mounted": shared_mounted,
        "shared_volatility": shared_volatility,
        "blocked_merges": node.blocked_merges.causes(),
        "network": network,
        "network_probes": probes,
    })))
}

/// Lists the RBD volumes. Returns `None` if Ceph is not configured or does not respond.
async fn rbd_volumes(node: &Node) -> Option<Vec<plasmavmc_hypervisor::DiskId>> {
    tokio::time::timeout(CEPH_TIMEOUT, node.volumes.ceph.as_ref()?.pool.volume_ids())
        .await
        .ok()?
        .ok()
}
