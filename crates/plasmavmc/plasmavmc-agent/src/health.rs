//! What the agent reports to the monitor. The field names are read by monitors of other releases.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::holdings::volumes_in;
use crate::node::Node;

pub(crate) async fn report(State(node): State<Arc<Node>>) -> Result<Json<Value>, StatusCode> {
    let of_node = node.clone();
    // A shared directory may hang.
    let scan = tokio::task::spawn_blocking(move || {
        let roots = of_node.volumes.roots();
        let found = roots.iter().flat_map(|(class, root)| volumes_in(class, root));
        let volumes: Vec<String> = found.map(|volume| volume.volume_id).collect();
        let volatility = of_node.volumes.shared_volatility().map(|why| why.to_string());
        (
            volumes,
            roots.iter().any(|(class, _)| class == "shared"),
            volatility,
        )
    });
    let findings = node.network.host_findings().await.into_iter();
    let network =
        findings.map(|found| json!({ "check": found.check, "cause": found.cause, "fix": found.cure }));
    let network: Vec<Value> = network.collect();
    let (volumes, shared_mounted, shared_volatility) =
        scan.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(Json(json!({
        "node": node.config.node,
        "volumes": volumes,
        "shared_mounted": shared_mounted,
        "shared_volatility": shared_volatility,
        "network": network,
    })))
}
