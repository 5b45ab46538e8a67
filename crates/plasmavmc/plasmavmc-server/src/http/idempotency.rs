//! The `Idempotency-Key` header, for operations that store their response in the same transaction as their
//! change.

/// Declares the header in the OpenAPI document. On a route that declares it, `hearth_api` leaves idempotency
/// to the handler.
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "only the OpenAPI document reads it")]
pub(super) struct KeyHeader {
    /// Makes the request safe to retry: for 24 hours by default, the same key and request return the first response. The same
    /// key with a different request is rejected.
    #[param(
        rename = "Idempotency-Key",
        nullable = false,
        min_length = 1,
        max_length = 128,
        pattern = "^[A-Za-z0-9_-]+$"
    )]
    idempotency_key: Option<String>,
}
