//! Configuration of the guard (`hearthd guard`), the fencing agent that stops a node's highly available (HA)
//! guests when the node loses contact with Chainfire, the cluster's store.

use std::path::PathBuf;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use hearth_types::Name;
use plasmavmc_core::fence::{FENCE_TIMEOUTS_S, FenceTimings};
use serde::{Deserialize, Deserializer, Serialize};

use crate::GuardError;

/// The guard's configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and log level.
    pub service: ServiceConfig,
    /// The node's certificate (`spiffe://DOMAIN/node/NODE`).
    pub tls: TlsConfig,
    /// The addresses of all Chainfire members.
    pub chainfire_client: ClientConfig,
    /// Settings that are specific to the guard.
    pub guard: GuardConfig,
}

/// The `[guard]` table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GuardConfig {
    /// Name of the node; the certificate must be this node's.
    pub node: Name,
    /// Data directory of the node's agent, which holds the records of its VMs.
    pub agent_data_dir: PathBuf,
    // In the doc comment, `address` is the setting in `hearth.toml` that machines of a multi-machine cluster
    // have.
    /// Watchdog device that resets the machine if the guard hangs while HA guests run. Empty: none. Machines with an
    /// `address` use `/dev/watchdog`.
    #[serde(default)]
    pub watchdog: PathBuf,
    /// Seconds without contact to Chainfire after which the node's HA guests restart elsewhere, from 20 to 600. A longer
    /// time tolerates slower disks and networks.
    #[serde(default = "default_fence_timeout_s", deserialize_with = "fence_timeout_s")]
    pub fence_timeout_s: u64,
}

const fn default_fence_timeout_s() -> u64 {
    *FENCE_TIMEOUTS_S.start()
}

pub(crate) fn fence_timings(timeout_s: u64) -> Result<FenceTimings, GuardError> {
    FenceTimings::with_timeout(timeout_s).ok_or(GuardError::FenceTimeout(timeout_s))
}

/// Deserializes the fence timeout, and rejects a value outside the valid range.
fn fence_timeout_s<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let seconds = u64::deserialize(deserializer)?;
    fence_timings(seconds).map_err(<D::Error as serde::de::Error>::custom)?;
    Ok(seconds)
}
