//! Probes the ports of a machine that is about to join.

use std::net::SocketAddr;

use axum::extract::{ConnectInfo, State};
use hearth_api::Json;
use hearth_node::Role;
use hearth_service::error::ApiError;
use kindling_client::reachability::{NodePorts, PortProbe, closed_ports};
use kindling_client::types::JoinPlanRequest;

use crate::app::App;
use crate::record::Stage;

/// Returns the ports on which these roles listen for other machines. A compute-only machine uses only the first
/// port of each role.
fn exposed_ports(roles: &[&Role], is_for_voter: bool) -> Vec<u16> {
    let ports_per_role = if is_for_voter { usize::MAX } else { 1 };
    let exposed = roles.iter().filter(|role| role.exposed);
    let ports = exposed.flat_map(|role| role.ports.iter().take(ports_per_role));
    ports.map(|port| port.standard).collect()
}

/// Probe joining machine
///
/// Connects to the ports of the token's roles, at the address that the request comes from. The token stays unused.
#[utoipa::path(post, path = "/v1/join/probe", tag = "joining", request_body = JoinPlanRequest,
    responses((status = 200, body = PortProbe), (status = 403, description = "The token is unknown or has expired")))]
pub(crate) async fn probe_joining_machine(
    State(app): State<App>,
    ConnectInfo(source): ConnectInfo<SocketAddr>,
    Json(request): Json<JoinPlanRequest>,
) -> Result<Json<PortProbe>, ApiError> {
    let record = app.record_of_token(&request).await?;
    let mut control_plane = Vec::new();
    for (node, stored) in app.store.machines().await? {
        if let Stage::Joined { address, .. } = stored.value.stage
            && stored.value.roles.has_control_plane()
            && node != request.node
        {
            let roles = stored.value.roles.processes(&node);
            let ports = exposed_ports(&roles, record.roles.has_control_plane());
            control_plane.push(NodePorts { node, address, ports });
        }
    }

    // The caller chooses neither the address nor the ports, so a token cannot be used to scan the network.
    let is_for_voter = true;
    let own_ports = exposed_ports(&record.roles.processes(&request.node), is_for_voter);
    let source = source.ip().to_canonical();
    Ok(Json(PortProbe {
        source,
        probed_by: app.config.node.clone(),
        closed_ports: closed_ports(source, &own_ports).await,
        control_plane,
    }))
}
