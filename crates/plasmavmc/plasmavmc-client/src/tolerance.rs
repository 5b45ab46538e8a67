//! How this client treats the responses of later releases.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

const BRIDGED_NETWORK: &str = "/v1/bridged-networks/{network}";
const BACKUP_SCHEDULE: &str = "/v1/projects/{project}/backup-schedules/{schedule}";
const LOAD_BALANCER: &str = "/v1/projects/{project}/load-balancers/{load_balancer}";

const fn security_rules(request_part: &'static str) -> WriteBack {
    WriteBack {
        write_path: "/v1/projects/{project}/security-groups/{group}/rules",
        method: None,
        request_part,
        read_path: "/v1/projects/{project}/security-groups/{group}",
        response_part: "/rules",
    }
}

/// Public for the test that compares it with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    // A trash item with an unknown reason counts as superseded, which `trash purge --all` spares.
    stand_ins: &["unknown", "down", "other", "on", "superseded"],
    write_backs: &[
        WriteBack::body(BRIDGED_NETWORK, "/config"),
        WriteBack::field(BRIDGED_NETWORK, "/grants"),
        WriteBack::body("/v1/cluster/backup-schedule", "/schedule").read_at("/v1/cluster/backup-status"),
        WriteBack::body("/v1/device-mappings/{mapping}", "/config"),
        WriteBack::field(BACKUP_SCHEDULE, "/retention"),
        WriteBack::field(BACKUP_SCHEDULE, "/selection"),
        WriteBack::field(LOAD_BALANCER, "/health_check"),
        WriteBack::field(LOAD_BALANCER, "/listeners"),
        WriteBack::body("/v1/projects/{project}/network-quota", "/limits"),
        WriteBack::body("/v1/projects/{project}/quota", "/limits"),
        WriteBack::field(
            "/v1/projects/{project}/vms/{vm}/nics/{index}",
            "/allowed_addresses",
        ),
        security_rules("/add"),
        security_rules("/remove"),
    ],
};
