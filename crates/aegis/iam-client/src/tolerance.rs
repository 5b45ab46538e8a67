//! Forward compatibility: how the client handles unknown enum values and fields in responses from newer
//! servers.

use hearth_service::rest::tolerance::{Tolerance, WriteBack};

/// The placeholders for unknown enum values, and the requests that send part of a response back, including
/// its unknown fields. Public only for the test that compares it with the OpenAPI document.
#[doc(hidden)]
pub const TOLERANCE: Tolerance = Tolerance {
    // An unknown value is decoded as the first of these that its enum has, or else as the enum's first
    // variant. For the phase of a key rotation that would be `idle`, which wrongly claims that the rotation
    // is over, so `resealing` is listed.
    fallback_values: &["unknown", "resealing"],
    // Callers read these parts of a resource, modify them and send them back. Each entry has a route and a
    // JSON pointer to the part in the route's GET response; `""` is the whole response. With `field`, the
    // request has the part at the same pointer. With `body`, the part is the request's whole body.
    write_backs: &[
        WriteBack::field("/v1/applications/{application}", "/resources"),
        WriteBack::field("/v1/client-scopes/{scope}", "/claims"),
        WriteBack::field("/v1/clients/{client}", "/protocol"),
        WriteBack::field("/v1/clients/{client}", "/settings"),
        WriteBack::body("/v1/clients/{client}/public-keys", ""),
        WriteBack::body("/v1/directories/{directory}", "/settings"),
        WriteBack::body(
            "/v1/projects/{project}/service-accounts/{account}/public-keys",
            "",
        ),
        WriteBack::field("/v1/providers/{provider}", "/settings").only("PUT"),
        WriteBack::body("/v1/providers/{provider}", "/settings").only("PATCH"),
        WriteBack::body("/v1/smtp", ""),
        WriteBack::body("/v1/users/{user}/attributes", ""),
    ],
};
