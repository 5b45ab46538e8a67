//! Revokes the leases of the original cluster's processes in the restored Chainfire (the etcd-compatible
//! store). The keys attached to those leases would direct the restored processes to the original cluster's
//! addresses.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use chainfire_client::{Client, ClientConfig};
use hearth_disk::durable;
use hearth_node::plan::STALE_LEASES_FILE;
use hearth_node::roles::{ROLES, StoreAccess};
use hearth_service::tls::Identity;

use crate::cluster::layout::Layout;
use crate::cluster::{services, supervisor};

/// Leases up to this TTL belong to processes. Longer leases expire stored records, and are not revoked.
const MAX_PROCESS_LEASE_S: i64 = 120;
/// The lease id of a key that has no lease.
const NO_LEASE: i64 = 0;

/// Starts Chainfire alone, revokes the leases, and stops it again. Only keys under the services' prefixes are
/// considered, so the leases of users' keys are not affected.
///
/// A marker file says that this is still to be done; while it exists, the supervisor runs only Chainfire. The
/// marker is removed last, so an interrupted run is repeated.
pub(super) async fn revoke(layout: &Layout) -> Result<()> {
    let marker = layout.data.join(STALE_LEASES_FILE);
    if !marker.exists() {
        return Ok(());
    }
    supervisor::start(layout)?;
    supervisor::wait_for(layout, &layout.processes_of("chainfire")).await?;
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let client = Client::connect(&ClientConfig::new(layout.chainfire_endpoints()), Some(identity))?;

    // Collect the leases of all keys that the services may write.
    let mut leases = BTreeSet::new();
    for role in ROLES {
        let StoreAccess::Prefixes { write, .. } = role.store else {
            continue;
        };
        for prefix in write {
            client
                .list_pages(prefix, |page| leases.extend(page.iter().map(|kv| kv.lease)))
                .await?;
        }
    }

    leases.remove(&NO_LEASE);
    for lease in leases {
        if client.lease_time_to_live(lease).await?.granted_ttl <= MAX_PROCESS_LEASE_S {
            match client.lease_revoke(lease).await {
                // The lease has expired meanwhile.
                Err(chainfire_client::Error::LeaseNotFound) => {}
                result => result?,
            }
        }
    }
    drop(client);
    services::stop(layout).await?;
    durable::remove_file(&marker).with_context(|| format!("cannot remove `{}`", marker.display()))
}
