//! Rejects oversized messages with the status code and text of grpc-go, which etcd clients expect.

use axum::response::{IntoResponse, Response};
use http::HeaderValue;
use tonic::Status;

/// The start of tonic's error message. The message size and the limit follow it.
const TONIC_MESSAGE_PREFIX: &str = "Error, decoded message length too large";
/// The `grpc-status` header value of tonic's error.
const OUT_OF_RANGE: HeaderValue = HeaderValue::from_static("11");

/// Rewrites tonic's "message too large" error. Other responses pass through unchanged.
pub(crate) async fn translate(response: Response) -> Response {
    if response.headers().get(Status::GRPC_STATUS) != Some(&OUT_OF_RANGE) {
        return response;
    }
    let translated =
        Status::from_header_map(response.headers()).and_then(|status| to_grpc_go_message(status.message()));
    match translated {
        Some(text) => {
            let rejection: http::Response<tonic::body::Body> = Status::resource_exhausted(text).into_http();
            rejection.map(axum::body::Body::new).into_response()
        }
        None => response,
    }
}

fn to_grpc_go_message(text: &str) -> Option<String> {
    let mut numbers = text
        .strip_prefix(TONIC_MESSAGE_PREFIX)?
        .split(|c: char| !c.is_ascii_digit())
        .filter(|number| !number.is_empty());
    let size = numbers.next()?;
    let limit = numbers.next()?;
    Some(format!(
        "grpc: received message larger than max ({size} vs. {limit})"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translates_only_the_oversize_error() {
        let tonic_message =
            "Error, decoded message length too large: found 2534266 bytes, the limit is: 2097152 bytes";
        assert_eq!(
            to_grpc_go_message(tonic_message).unwrap(),
            "grpc: received message larger than max (2534266 vs. 2097152)"
        );
        assert_eq!(
            to_grpc_go_message("etcdserver: mvcc: required revision has been compacted"),
            None
        );
    }
}
