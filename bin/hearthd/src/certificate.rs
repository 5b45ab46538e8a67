//! Ensures that a process has a usable certificate.
//!
//! A new certificate is needed when the role is new on this node, when the cluster's public DNS name has
//! changed, or when the current certificate has *lapsed*. A lapsed certificate is one that peers reject, for
//! example because the machine was off until after it expired, or because the clock was wrong.
//!
//! Aegis, the identity service, issues certificates. Kindling, which admits machines, replaces lapsed ones.
//! A node that has the CA key can also do both by itself.
//!
//! The *operator certificate* is the one that local tools and the supervisor use. A node that joined an
//! existing cluster uses the certificate of its first process for this.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_node::{Layout, Process, pki, roles};
use hearth_service::pki::{signing_request, write_private};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::Identity;
use iam_client::AegisClient;
use iam_client::wire::{IssueRequest, RenewRequest};
use kindling_client::renewal::reissue;

/// How long to wait for Aegis before the process exits and is restarted.
const AEGIS_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often a running process checks that its certificate is still valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns a service's URLs on this host and on each peer, as the comma-separated list that clients take.
fn service_urls(layout: &Layout, port: roles::Port) -> String {
    let endpoints = layout.endpoints(port);
    let urls: Vec<_> = endpoints
        .iter()
        .map(|endpoint| format!("https://{endpoint}"))
        .collect();
    urls.join(",")
}

/// Replaces a lapsed certificate. This bypasses Aegis, which would reject the lapsed certificate.
async fn renew_lapsed(layout: &Layout, identity: &Identity) -> Result<()> {
    if !pki::is_lapsed(layout, identity) {
        return Ok(());
    }
    if pki::has_ca_key(layout) {
        pki::renew_lapsed(layout)?;
    } else {
        let kindling_urls = service_urls(layout, roles::KINDLING);
        reissue(&kindling_urls, identity).await?;

        // The relay, which connects a compute-only node to the control plane, also renews the operator
        // certificate. The process that owns that certificate cannot: it is started only after the
        // supervisor has found the relay ready, and the readiness probe needs the certificate.
        let operator = Identity::load(&layout.tls(&layout.operator()))?;
        let is_relay = identity.files() == &layout.tls("relay");
        if is_relay && pki::is_lapsed(layout, &operator) {
            reissue(&kindling_urls, &operator).await?;
        }
    }
    tracing::warn!("replaced a certificate that was not valid at this machine's time or address");
    Ok(())
}

/// Spawns a task that replaces the certificate if it lapses, which can happen when the clock is set while the
/// process runs.
pub(crate) fn spawn_lapse_check(layout: Layout, process: &Process, tasks: &Tasks) {
    let Ok(identity) = Identity::load(&layout.tls(&process.name)) else {
        return;
    };
    let stop = tasks.clone();
    tasks.spawn("certificate-lapse-check", Kind::Background, async move {
        let mut has_failed = false;
        loop {
            let is_stopping = tokio::time::timeout(CHECK_INTERVAL, stop.stopping())
                .await
                .is_ok();
            if is_stopping {
                break;
            }
            let outcome = tokio::select! {
                outcome = renew_lapsed(&layout, &identity) => outcome,
                () = stop.stopping() => break,
            };
            // Log only the first of consecutive failures.
            if !has_failed && let Err(error) = &outcome {
                tracing::error!(
                    error = format!("{error:#}"),
                    "the certificate is not valid now; check the clock"
                );
            }
            has_failed = outcome.is_err();
        }
        Ok(())
    });
}

/// Obtains a certificate at startup if the process has none, or if its certificate lacks the current public
/// name. Fails only if the process is left without any certificate.
pub(crate) async fn ensure(layout: &Layout, process: &Process) -> Result<()> {
    if let Err(error) = pki::renew_lapsed(layout) {
        tracing::warn!(
            error = hearth_service::tasks::chain(&error),
            "cannot replace a lapsed certificate"
        );
    }
    let has_certificate = Identity::load(&layout.tls(&process.name)).is_ok();

    // Routine renewal is left to the running process.
    let needs_public_name = || process.role.public && !pki::is_current(layout, process);
    if has_certificate && !needs_public_name() {
        return Ok(());
    }
    let started_at = Instant::now();
    loop {
        // The cluster's first node signs with its own CA key. A joined node asks Aegis.
        let outcome = if layout.spec.joined {
            request_certificate(layout, process).await
        } else {
            pki::ensure_process(layout, process).map_err(Into::into)
        };
        match outcome {
            Ok(()) => break,
            Err(error) if has_certificate => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot replace the certificate; using the current one"
                );
                return Ok(());
            }
            // A client error may only mean that Aegis is still starting.
            Err(error) if error.is::<iam_client::ClientError>() && started_at.elapsed() < AEGIS_TIMEOUT => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => {
                return Err(error.context(format!("cannot get a certificate for `{}`", process.name)));
            }
        }
    }
    if pki::is_current(layout, process) {
        tracing::info!(identity = process.identity, "issued a certificate");
    } else {
        tracing::warn!("the new certificate lacks the public name; restart Aegis, then this process");
    }
    Ok(())
}

/// Requests a certificate from Aegis, because a node that has just joined has no CA key.
async fn request_certificate(layout: &Layout, process: &Process) -> Result<()> {
    let (key, csr) = signing_request(&process.identity)?;
    let response = if layout.spec.runs("kindling") {
        // Aegis issues a certificate for any service to a caller that authenticates as Kindling.
        let request = IssueRequest {
            path: process.identity.clone(),
            machine: pki::machine_name(layout),
            address: layout.spec.address.context("this node has no address")?,
            csr,
        };
        let kindling_identity = Identity::load(&layout.tls("kindling"))?;
        let aegis = AegisClient::with_identity(&layout.url(roles::AEGIS), &kindling_identity)?;
        aegis.issue_certificate(&request).await?
    } else {
        // Without Kindling, the node can only ask for a renewal of its operator certificate. The result
        // serves `process` only if both have the same identity.
        let operator_process = layout
            .process(&layout.operator())
            .filter(|operator| operator.identity == process.identity)
            .context("a compute-only node holds no service certificates")?;
        let aegis_urls = service_urls(layout, roles::AEGIS);
        let identity = Identity::load(&layout.tls(&operator_process.name))?;
        let aegis = AegisClient::with_identity(&aegis_urls, &identity)?;
        aegis.renew_certificate(&RenewRequest { csr }).await?
    };

    // A crash between the two writes leaves a key and certificate that fail to load, and the next start
    // replaces them.
    let files = layout.tls(&process.name);
    write_private(&files.key, key.as_bytes())?;
    Ok(write_private(&files.cert, response.certificate.as_bytes())?)
}
