//! What Aegis knows about a request before its sender has authenticated.

use std::net::IpAddr;

use hearth_service::server::RequestId;

/// The origin and ID of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Used to rate-limit guessing.
    pub origin: Origin,
    /// The ID under which the request is logged.
    pub request_id: RequestId,
}

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The address of the connection.
    pub address: IpAddr,
}
