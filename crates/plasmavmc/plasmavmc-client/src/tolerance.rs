//! Forward-compatibility rules for responses from newer servers: fallbacks for unknown enum values, and the
//! requests that send part of a response back to the server.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

const BRIDGED_NETWORK: &str = "/v1/bridged-networks/{network}";
const BACKUP_SCHEDULE: &str = "/v1/projects/{project}/backup-schedules/{schedule}";
const LOAD_BALANCER: &str = "/v1/projects/{project}/load-balancers/{load_balancer}";

/// Declares that `request_part` of a rule change contains rules read from the security group.
const fn security_rules(request_part: &'static str) -> WriteBack {
    WriteBack {
        write_path: "/v1/projects/{project}/security-groups/{group}/rules",
        method: None,
        request_part,
        read_path: "/v1/projects/{project}/security-groups/{group}",
        response_part: "/rules",
    }
}

/// This client's forward-compatibility rules. Public only for the test that compares them with the OpenAPI
/// document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    // An unknown enum value is read as the first of these that the enum has.
    // A trash item with an unknown reason is read as `superseded`, so that `trash purge --all` does not
    // delete it.
    fallback_values: &["unknown", "down", "other", "on", "superseded"],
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
