//! Certificate issuance: renewals for workloads that present their current certificate, initial certificates
//! for joining nodes, and client certificates for databases.
//!
//! A *workload* is a process that authenticates with a certificate. Its identity is a path such as
//! `service/api`. *Kindling* is the service that admits new nodes to the cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, SystemTime};

use flaredb_client::gateway::client_identity;
use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::grants;
use hearth_service::machines::{self, PeerNames};
use hearth_service::pki::{LEAF_LIFETIME, LeafRequest, PkiError, requested_key};
use hearth_types::Name;
use iam_authn::{WorkloadKind, WorkloadPath};
use iam_client::wire::{CertificateResponse, IssueRequest, NewDatabaseCertificate};
use iam_client::{Node, OpContext, ResourceRef};

use super::certificate_grants::DATABASE_ACTIONS;
use super::rotation::AEGIS_IDENTITY;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::errors::invalid;
use crate::mutate::WithRevision;
use crate::policy::checks::{refuse_ordinary_token, require_unconditional_permissions};
use crate::store::Commit;

/// Maximum size of a certificate signing request.
const MAX_CSR_BYTES: usize = 8192;
/// Maximum lifetime of a database client certificate.
const MAX_LIFETIME_DAYS: u32 = 365;
/// The identity of the proxy that serves the public API on every node.
const API_PROXY: &str = "service/api";
const CREATE_DATABASE_CERTIFICATE: &str = "db.certificate.create";
const LOCAL_NAME: &str = "localhost";
const LOCAL_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn invalid_csr(error: PkiError) -> ApiError {
    invalid("invalid certificate signing request; expected PKCS#10 in PEM format").source(error)
}

impl Aegis {
    /// Renews the certificate with which the caller authenticated. Only the key is taken from the CSR; every
    /// name comes from the verified certificate, except the API proxy's public name and address.
    ///
    /// # Errors
    /// 403 for callers without a certificate, 400 for an invalid CSR.
    pub async fn renew_certificate(
        &self,
        context: &OpContext,
        names: PeerNames,
        csr: &str,
    ) -> Result<WithRevision<CertificateResponse>, ApiError> {
        let Some(workload) = context.actor().workload() else {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "renewing a certificate requires authentication with that certificate",
            ));
        };
        // A certificate without any host name or address gets the loopback ones.
        let names = if names == PeerNames::default() {
            PeerNames {
                dns: vec![LOCAL_NAME.to_owned()],
                ips: vec![LOCAL_ADDRESS],
            }
        } else {
            names
        };
        self.sign_and_audit(
            context,
            "certificate.renew",
            workload.to_string(),
            names,
            LEAF_LIFETIME,
            csr,
        )
        .await
    }

    /// Issues the first certificate of a process on a joining node. Kindling decides which nodes may join.
    /// Operator certificates are never issued this way.
    ///
    /// # Errors
    /// 403 for any caller other than Kindling, 400 for an invalid request.
    pub async fn issue_certificate(
        &self,
        context: &OpContext,
        request: &IssueRequest,
    ) -> Result<WithRevision<CertificateResponse>, ApiError> {
        if !context.actor().is_service("kindling") {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "only Kindling can request certificates for joining nodes",
            )
            .hint("create a join token with `hearth node token create`"));
        }

        let workload: WorkloadPath = request
            .path
            .parse()
            .map_err(|error: iam_authn::WorkloadPathError| invalid(error.to_string()))?;
        if workload.kind == WorkloadKind::Operator {
            return Err(invalid("operator certificates are issued only on the first node"));
        }
        let machine: Name = request
            .machine
            .parse()
            .map_err(|_| invalid(format!("invalid node name `{}`", request.machine)))?;
        let mut names = PeerNames {
            dns: vec![
                LOCAL_NAME.to_owned(),
                machines::dns_name(machine.as_str(), &self.settings().domain),
            ],
            ips: vec![LOCAL_ADDRESS, request.address],
        };
        if workload.to_string() == AEGIS_IDENTITY {
            // An Aegis certificate lets the node fetch the key that encrypts the stored secrets. Key
            // rotations must know every node that may hold that key.
            self.record_key_holder(machine.as_str()).await?;
        }
        // A restored cluster has an *incarnation*, which identifies the restore. Its certificates carry that
        // as a DNS name, so that they can be told from those of the original cluster.
        if let Some(incarnation) = &self.settings().incarnation {
            names.dns.push(incarnation.dns_name(&self.settings().domain));
        }
        self.sign_and_audit(
            context,
            "certificate.issue",
            workload.to_string(),
            names,
            LEAF_LIFETIME,
            &request.csr,
        )
        .await
    }

    /// Issues a database client certificate. It contains no host name, so it cannot impersonate a server. It
    /// has no workload identity, so other services reject it and it cannot be renewed.
    ///
    /// # Errors
    /// 401 for an ordinary access token, which may not create credentials; 403 unless the caller may
    /// unconditionally read and write database keys in the scope.
    pub async fn create_database_certificate(
        &self,
        context: &OpContext,
        request: &NewDatabaseCertificate,
    ) -> Result<WithRevision<CertificateResponse>, ApiError> {
        let project = match &request.project {
            Some(name) => {
                let (project, _) =
                    self.authorizer()
                        .check_project(context.actor(), CREATE_DATABASE_CERTIFICATE, name)?;
                Some(project.id)
            }
            None => None,
        };
        context.check(
            CREATE_DATABASE_CERTIFICATE,
            &project.map_or(ResourceRef::Root, ResourceRef::Project),
        )?;
        let snapshot = self.authorizer().snapshot();
        let scope = project.map_or(Node::Root, Node::Project);
        require_unconditional_permissions(context, &snapshot, &DATABASE_ACTIONS, scope)?;
        refuse_ordinary_token(context)?;
        if !(1..=MAX_LIFETIME_DAYS).contains(&request.days) {
            return Err(invalid(format!(
                "a certificate's lifetime must be 1 to {MAX_LIFETIME_DAYS} days, not {}",
                request.days
            )));
        }

        let mut lifetime_s = u64::from(request.days) * 24 * 3600;
        // A certificate must not outlive the API key that requested it.
        if context.actor().api_key().is_some()
            && let Some(end_s) = context.actor().expires_s()
        {
            lifetime_s = lifetime_s.min(end_s.saturating_sub(now_s()));
        }
        let lifetime = Duration::from_secs(lifetime_s);

        // Validate the CSR before anything is stored.
        requested_key(&request.csr).map_err(invalid_csr)?;

        // A grant records who obtained the certificate, and is revoked when that caller loses access. The
        // certificate carries the grant's ID as a pseudo DNS name. A workload's certificate has no grant.
        let mut names = PeerNames::default();
        let is_workload = context.actor().workload().is_some();
        if !is_workload {
            let grant = self.record_grant(context.actor(), project, lifetime).await?;
            names.dns.push(grants::dns_name(&grant));
        }
        let project = project.map(|id| id.to_string());
        let identity = client_identity(project.as_deref(), request.database.as_str(), request.generation);
        self.sign_and_audit(
            context,
            CREATE_DATABASE_CERTIFICATE,
            identity,
            names,
            lifetime,
            &request.csr,
        )
        .await
    }

    /// Signs a certificate for the key in `csr`, and records that in the audit log.
    async fn sign_and_audit(
        &self,
        context: &OpContext,
        action: &str,
        identity: String,
        mut names: PeerNames,
        lifetime: Duration,
        csr: &str,
    ) -> Result<WithRevision<CertificateResponse>, ApiError> {
        if csr.len() > MAX_CSR_BYTES {
            return Err(invalid("the certificate signing request is too long"));
        }
        let machine = names.machine().unwrap_or_default().to_owned();
        // Every node's API proxy serves the cluster's public name.
        if identity == API_PROXY
            && let Some(public_name) = self.public_name()
            && !names.dns.contains(&public_name)
        {
            names.dns.push(public_name);
        }
        if identity == API_PROXY
            && let Some(public_address) = self.settings().public_address
            && !names.ips.contains(&public_address)
        {
            names.ips.push(public_address);
        }

        let request = LeafRequest {
            trust_domain: self.settings().domain.clone(),
            path: identity.clone(),
            dns: names.dns,
            ips: names.ips,
            lifetime,
        };
        let (mut authority, bundle) = self.signing_authority().await?;
        // Only the cluster verifies a database client's certificate, so that needs no cross-certificates.
        if action == CREATE_DATABASE_CERTIFICATE {
            authority = authority.with_chain("");
        }
        let certificate = authority
            .sign_csr(csr, &request, SystemTime::now())
            .map_err(invalid_csr)?;
        // Commit the audit record first, so that no certificate is returned without one.
        let actor = AuditActor::from_context(context);
        let commit = Commit::default().audit(&actor, action, &format!("workload/{identity}"), &machine);
        let revision = self.commit(commit).await?;
        let ca = bundle.certificates;
        Ok(WithRevision {
            value: CertificateResponse { certificate, ca },
            revision,
        })
    }
}
