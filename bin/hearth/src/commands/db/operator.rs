//! Connects to FlareDB as the operator, with a certificate from this node's data directory.

use std::time::Duration;

use anyhow::Result;
use flaredb_client::Pd;
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;

use crate::cluster::layout::Layout;
use crate::commands::env::{Env, data_dir};
use crate::failure::fail;

/// Timeout of a request to the placement driver.
const PD_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn is_operator(env: &Env) -> bool {
    Layout::exists(&data_dir(&env.global)) && !env.context.is_from_environment()
}

/// Returns a placement driver client, and the certificate with which this node's operator authenticates to
/// FlareDB.
pub(super) fn connect_as_operator(env: &Env) -> Result<(Pd, Identity)> {
    if env.context.is_from_environment() {
        return Err(fail(
            ErrorKind::PermissionDenied,
            "this command acts as this node's operator, and would ignore HEARTH_URL and HEARTH_API_KEY",
            "unset them, or manage databases through the REST API or Terraform",
        ));
    }
    let layout = Layout::load(&data_dir(&env.global))?;
    let identity = Identity::load(&layout.tls(layout.database_operator()))?;
    let pd = Pd::with_deadline(&layout.placement_drivers(), Some(identity.clone()), PD_TIMEOUT)?;
    Ok((pd, identity))
}
