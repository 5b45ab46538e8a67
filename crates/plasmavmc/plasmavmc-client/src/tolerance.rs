//! Rules that let this client work with a newer server, whose responses may have unknown fields and enum
//! values.
//!
//! An unknown enum value is replaced with a fallback, and an unknown field is dropped. A caller that reads a
//! resource, modifies it and sends it back would thus overwrite what it could not see. A [`WriteBack`] names
//! the parts of such a request and response as JSON pointers, so that the client can put the unknown data
//! back.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

const BRIDGED_NETWORK: &str = "/v1/bridged-networks/{network}";
const BACKUP_SCHEDULE: &str = "/v1/projects/{project}/backup-schedules/{schedule}";
const LOAD_BALANCER: &str = "/v1/projects/{project}/load-balancers/{load_balancer}";

/// Declares that `request_part` of a change to a security group holds rules that were read from that group.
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
    // An unknown enum value is read as the first of these values that the enum has.
    // `superseded` is the fallback for the reason of a trash item. `trash purge --all` skips superseded
    // items, so it never deletes an item whose reason it does not understand.
    fallback_values: &["unknown", "down", "other", "on", "superseded"],
    // `body`: the whole request body is the given part of the response.
    // `field`: the request and the response both have the given field.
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
