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
use chainfire_client::Stored;
use hearth_api::Json;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::machines::PeerNames;
use hearth_service::pki::requested_key;
use hearth_service::tls::{peer_identity, roots};
use hearth_types::Name;
use iam_client::AegisClient;
use iam_client::wire::IssueRequest;
use kindling_client::renewal::{ReissueRequest, ReissuedCertificate};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};

use crate::app::App;
use crate::join::signing_unavailable;
use crate::record::{MachineRecord, Stage};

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
        let old_names = PeerNames::of(&old);
        let old_identity = peer_identity(&old).map(|identity| identity.path);
        let machines = self.store.machines().await?;
        let member = machines
            .iter()
            .find(|(_, stored)| old_names.machine() == Some(stored.value.machine.as_str()));
        let (node, stored) =
            member.ok_or_else(|| reissue_denied("its machine was removed from the cluster"))?;
        let node_identity = format!("node/{node}");
        if old_identity.as_ref() != Some(&node_identity) {
            return Err(reissue_denied("it is not this machine's node certificate").hint(
                "a control-plane node signs its own; copy pki/ca.key from another one if it is missing",
            ));
        }

        let comes_from_recorded_address = stored.value.address() == Some(source);
        if !comes_from_recorded_address {
            self.change_address(node, stored, source, &old, tls_client)
                .await?;
        }

        // Aegis, the cluster's identity service, signs the new certificate.
        let issue = IssueRequest {
            path: node_identity,
            machine: stored.value.machine.clone(),
            address: source,
            csr: request.csr,
        };
        let aegis =
            AegisClient::with_identity(&self.config.sign_at, &self.identity).map_err(signing_unavailable)?;
        let issued = aegis
            .issue_certificate(&issue)
            .await
            .map_err(signing_unavailable)?;
        tracing::info!(%node, %source, "reissued a certificate");
        Ok(issued.certificate)
    }

    /// Stores `new_address` in a machine's record. The machine must be compute-only, its certificate must not
    /// have expired, and it must have authenticated in the TLS handshake.
    async fn change_address(
        &self,
        node: &Name,
        stored: &Stored<MachineRecord>,
        new_address: IpAddr,
        old_certificate: &CertificateDer<'static>,
        tls_client: &PeerNames,
    ) -> Result<(), ApiError> {
        let wrong_address = || reissue_denied("the request does not come from the machine's address");
        let mut record = stored.value.clone();
        if record.roles.has_control_plane() || !self.is_valid_at(old_certificate, UnixTime::now()) {
            return Err(wrong_address());
        }
        let Stage::Joined { address, .. } = &mut record.stage else {
            return Err(wrong_address());
        };
        *address = new_address;

        if tls_client.machine() != Some(record.machine.as_str()) {
            return Err(reissue_denied("a change of address requires the node's client certificate")
                .hint("install the cluster's version of Hearth on the node; see docs/runbooks/address-change.md"));
        }
        self.check_address_is_free(node, new_address).await?;
        let is_stored = self.store.put(node, stored.revision, &record).await?;
        if !is_stored {
            return Err(
                ApiError::new(ErrorKind::Unavailable, "the machine changed meanwhile").hint("try again"),
            );
        }
        Ok(())
    }
}
