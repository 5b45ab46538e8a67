//! Reissues certificates to machines that were off until theirs expired, and to compute-only machines with a
//! new address.
//!
//! An expired certificate is accepted only with a signing request for the same key, and only from the
//! recorded address of a machine that is still a member. Replaying such a request is harmless: it yields a
//! certificate for a key that the attacker does not have.
//!
//! A change of address must not be replayable. It therefore also requires the certificate in the TLS
//! handshake, where the client signs the server's nonce.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{ConnectInfo, State};
use hearth_api::Json;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::machines::PeerNames;
use hearth_service::pki::requested_key;
use hearth_service::tls::{peer_identity, roots};
use kindling_client::renewal::{ReissueRequest, ReissuedCertificate};
use kindling_client::types::SigningRequest;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};

use crate::app::App;
use crate::record::Stage;
use crate::signing::GrantedRequests;

fn reissue_denied(reason: &str) -> ApiError {
    ApiError::new(
        ErrorKind::PermissionDenied,
        format!("cannot reissue the certificate: {reason}"),
    )
    .hint("remove the node with `hearth node remove`, delete its data directory and join it again")
}

/// Reissue certificate
///
/// Replaces the expired node certificate of a machine that is still a member. The request must come from the machine's address,
/// unless the machine is compute-only and authenticates with a valid client certificate: then its address is changed.
#[utoipa::path(post, path = "/v1/join/reissue", tag = "joining", request_body = ReissueRequest,
    responses((status = 200, body = ReissuedCertificate), (status = 403, description = "The certificate is not a member's")))]
pub(crate) async fn reissue_certificate(
    State(app): State<App>,
    ConnectInfo(source): ConnectInfo<SocketAddr>,
    tls_client: Option<Extension<PeerNames>>,
    Json(request): Json<ReissueRequest>,
) -> Result<Json<ReissuedCertificate>, ApiError> {
    let source = source.ip().to_canonical();
    // Without a client certificate, the names are empty.
    let tls_client = tls_client.unwrap_or_default();
    let mut reissued = ReissuedCertificate::default();
    reissued.certificate = app.reissue(request, source, &tls_client).await?;
    Ok(Json(reissued))
}

impl App {
    /// Returns whether `certificate` was issued by the cluster's CA and is valid at `time`.
    fn is_valid_at(&self, certificate: &CertificateDer<'_>, time: UnixTime) -> bool {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let Ok(trusted_roots) = roots(&self.identity.files().ca) else {
            return false;
        };
        let Ok(verifier) =
            WebPkiClientVerifier::builder_with_provider(trusted_roots.into(), provider).build()
        else {
            return false;
        };
        verifier.verify_client_cert(certificate, &[], time).is_ok()
    }

    /// Returns the request's certificate, if the cluster's CA issued it for the key in the signing request.
    fn verify_old_certificate(&self, request: &ReissueRequest) -> Result<CertificateDer<'static>, ApiError> {
        // The certificate may have expired, so it is verified at a time that the requester names.
        let valid_at = UnixTime::since_unix_epoch(Duration::from_secs(request.valid_at));
        let old = match CertificateDer::from_pem_slice(request.certificate.as_bytes()) {
            Ok(old) if self.is_valid_at(&old, valid_at) => old,
            _ => return Err(reissue_denied("it was not signed by this cluster's CA")),
        };
        let has_same_key = match (ParsedCertificate::try_from(&old), requested_key(&request.csr)) {
            // A SubjectPublicKeyInfo ends with the bytes of the public key.
            (Ok(parsed), Ok(key)) => parsed.subject_public_key_info().ends_with(&key),
            _ => false,
        };
        if !has_same_key {
            return Err(reissue_denied("the signing request is for another key"));
        }
        Ok(old)
    }

    /// Checks the request and returns the new certificate. `tls_client` holds the names in the client
    /// certificate of the TLS handshake.
    async fn reissue(
        &self,
        request: ReissueRequest,
        source: IpAddr,
        tls_client: &PeerNames,
    ) -> Result<String, ApiError> {
        let old = self.verify_old_certificate(&request)?;

        // The certificate must be the node certificate of a machine that is still a member.
        let names = PeerNames::of(&old);
        let path = peer_identity(&old).map(|identity| identity.path);
        let machines = self.store.machines().await?;
        let member = machines
            .iter()
            .find(|(_, stored)| names.machine() == Some(stored.value.machine.as_str()));
        let (node, stored) =
            member.ok_or_else(|| reissue_denied("its machine was removed from the cluster"))?;
        let node_path = format!("node/{node}");
        if path.as_ref() != Some(&node_path) {
            return Err(reissue_denied("it is not this machine's node certificate").hint(
                "a control-plane node signs its own; copy pki/ca.key from another one if it is missing",
            ));
        }

        // A request from another address asks for a change of address. Only a compute-only machine with a
        // currently valid certificate may do that.
        let mut record = stored.value.clone();
        if record.address() != Some(source) {
            let may_move = !record.roles.has_control_plane() && self.is_valid_at(&old, UnixTime::now());
            match &mut record.stage {
                Stage::Joined { address, .. } if may_move => *address = source,
                _ => {
                    return Err(reissue_denied(
                        "the request does not come from the machine's address",
                    ));
                }
            }
            if tls_client.machine() != Some(record.machine.as_str()) {
                return Err(reissue_denied("a change of address requires the node's client certificate")
                    .hint("install the cluster's version of Hearth on the node; see docs/runbooks/address-change.md"));
            }
            self.check_address_is_free(node, source).await?;
            let is_stored = self.store.put(node, stored.revision, &record).await?;
            if !is_stored {
                return Err(
                    ApiError::new(ErrorKind::Unavailable, "the machine changed meanwhile").hint("try again"),
                );
            }
        }

        // Sign as for a join, but with a single request. Only a join needs the process name and the key
        // digest.
        let signing = SigningRequest {
            process: String::new(),
            csr: request.csr,
        };
        let requested = GrantedRequests {
            certificates: vec![(&signing, node_path)],
            keys: String::new(),
        };
        let issued = self
            .issue_certificates(&record.machine, source, &requested)
            .await?;
        tracing::info!(%node, %source, "reissued a certificate");
        let only_certificate = issued.into_iter().next().map(|issued| issued.certificate);
        Ok(only_certificate.unwrap_or_default())
    }
}
