//! Acts as the cluster's operator, with a certificate instead of a session.

use std::sync::Arc;

use anyhow::Result;
use hearth_node::{pki, roles};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use iam_client::AegisClient;
use plasmavmc_client::{PlasmaClient, StaticToken};
use tempfile::TempPath;

use super::layout::Layout;
use crate::failure::fail;

/// Returns the operator's identity. Only the first node stores that certificate, and that node may be lost, so a
/// joined node with the CA key issues one that is kept only in memory.
fn identity(layout: &Layout) -> Result<Identity> {
    let files = layout.tls("root");
    let _temporary_files = if layout.spec.joined && pki::has_ca_key(layout) {
        pki::issue_operator_certificate(layout, &pki::machine_name(layout))?;
        Some([
            TempPath::try_from_path(&files.key)?,
            TempPath::try_from_path(&files.cert)?,
        ])
    } else {
        None
    };
    if !files.key.exists() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "the operator's key `{}` is missing or not accessible",
                files.key.display()
            ),
            "run this as the cluster's owner on a control-plane node",
        ));
    }
    Ok(Identity::load(&files)?)
}

pub(crate) fn aegis(layout: &Layout) -> Result<AegisClient> {
    Ok(AegisClient::with_identity(
        &layout.url(roles::AEGIS),
        &identity(layout)?,
    )?)
}

pub(crate) fn plasmavmc(layout: &Layout) -> Result<PlasmaClient> {
    let no_token = Arc::new(StaticToken(String::new()));
    Ok(PlasmaClient::new(
        &layout.url(roles::PLASMAVMC),
        identity(layout)?.client_config(),
        no_token,
    )?)
}
