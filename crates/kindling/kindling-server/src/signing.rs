//! Matches a machine's signing requests with the processes that its token grants. This module performs no
//! I/O.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::pki::requested_key;
use hearth_types::Name;
use kindling_client::types::SigningRequest;
use sha2::{Digest, Sha256};

use crate::roles::Roles;

/// A machine's signing requests, checked against its roles.
#[derive(Debug)]
pub(crate) struct GrantedRequests<'a> {
    /// Each request with the identity that its certificate gets, in the order of [`Roles::processes`].
    pub(crate) certificates: Vec<(&'a SigningRequest, String)>,
    /// Digest of the requests' public keys.
    pub(crate) keys: String,
}

/// Checks that there is exactly one request for each process that `roles` grant, and none for any other
/// process. Processes newer than release 0.1.0 are optional, because a machine with an older build does not
/// know them.
pub(crate) fn check<'a>(
    node: &Name,
    roles: &Roles,
    requests: &'a [SigningRequest],
) -> Result<GrantedRequests<'a>, ApiError> {
    let invalid = |message: String| ApiError::new(ErrorKind::InvalidArgument, message);
    let granted_processes = roles.processes(node);
    let is_granted = |name: &str| {
        granted_processes
            .iter()
            .any(|process| process.join_name() == name)
    };
    if let Some(request) = requests.iter().find(|request| !is_granted(&request.process)) {
        let message = format!(
            "the join token grants the roles `{}`, which do not include the process `{}`",
            roles.names().join(","),
            request.process
        );
        return Err(ApiError::new(ErrorKind::PermissionDenied, message)
            .hint("join with the same version of `hearth` as the cluster runs; the token is still valid"));
    }

    // Hash the keys in the fixed order of the processes, so that the order of the requests does not matter.
    let mut certificates = vec![];
    let mut keys = Sha256::new();
    for process in granted_processes {
        let name = process.join_name();
        let Some(request) = requests.iter().find(|request| request.process == name) else {
            if process.is_in_first_release() {
                return Err(invalid(format!("the signing request of `{name}` is missing"))
                    .hint("the machine's version may differ from the cluster's"));
            }
            continue;
        };
        let key = requested_key(&request.csr).map_err(|error| {
            invalid(format!(
                "the signing request of `{name}` is not PKCS#10 in PEM format"
            ))
            .source(error)
        })?;
        keys.update(Sha256::digest(&key));
        certificates.push((request, process.identity_on(node.as_str())));
    }
    // Every request names a granted process, so a request that is left over is a duplicate.
    if certificates.len() < requests.len() {
        return Err(invalid("a process has more than one signing request".to_owned()));
    }
    Ok(GrantedRequests {
        certificates,
        keys: hex::encode(keys.finalize()),
    })
}

#[cfg(test)]
mod tests {
    use hearth_service::pki::signing_request;

    use super::*;

    fn requests<'a>(processes: impl IntoIterator<Item = &'a str>) -> Vec<SigningRequest> {
        let request = |process: &str| SigningRequest {
            process: process.to_owned(),
            // The server ignores the identity that a request claims.
            csr: signing_request("service/chainfire").unwrap().1,
        };
        processes.into_iter().map(request).collect()
    }

    #[test]
    fn the_key_digest_matches_that_of_the_first_release() {
        let node = "node02".parse().unwrap();
        let mut old_requests =
            requests(kindling_client::types::identities(&node).map(|(process, _)| process));
        let digests: Vec<_> = old_requests
            .iter()
            .map(|request| Sha256::digest(requested_key(&request.csr).unwrap()))
            .collect();
        // The order of the requests must not affect the digest.
        old_requests.reverse();
        assert_eq!(
            check(&node, &Roles::default(), &old_requests).unwrap().keys,
            hex::encode(Sha256::digest(digests.concat()))
        );
        // `agent` is the last process, so the reversed list starts with it.
        let without_agent = &old_requests[1..];
        let error = check(&node, &Roles::default(), without_agent).unwrap_err();
        assert!(error.to_string().contains("`agent` is missing"), "{error}");
    }

    #[test]
    fn a_compute_only_token_gets_no_service_certificate() {
        let node = "gpu".parse().unwrap();
        let roles = Roles::parse(&["compute".to_owned()]).unwrap();
        let node_requests = requests(["guard", "agent", "relay"]);
        let granted = check(&node, &roles, &node_requests).unwrap().certificates;
        assert_eq!(
            granted.iter().map(|(_, identity)| identity).collect::<Vec<_>>(),
            ["node/gpu"; 3]
        );
        for (extra, expected) in [
            ("aegis", "do not include the process `aegis`"),
            ("agent", "more than one"),
        ] {
            let error = check(&node, &roles, &requests(["guard", "agent", extra])).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
