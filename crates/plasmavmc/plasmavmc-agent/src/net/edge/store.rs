//! Stores the node's plan of external addresses and the ports (NICs) of its guests, so that a restarted agent
//! preserves connections and does not need the control plane.

use std::collections::BTreeMap;
use std::path::Path;

use hearth_service::format::Format;
use plasmavmc_client::agent::EdgePlan;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::setup::ActivePort;
use crate::net::error::NetError;
use crate::net::stored;

pub(super) const FILE: &str = "external-addresses.json";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the node's external addresses", VERSION);

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    /// The `EdgePlan` as hex-encoded protobuf.
    plan: String,
    ports: BTreeMap<String, ActivePort>,
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) plan: EdgePlan,
    /// The active ports, by tap.
    pub(super) ports: BTreeMap<String, ActivePort>,
}

pub(super) fn read(path: &Path) -> Result<Option<Contents>, NetError> {
    let Some(record) = stored::read::<Record>(path, FORMAT)? else {
        return Ok(None);
    };
    let bytes = hex::decode(record.plan).ok();
    let plan = bytes.and_then(|bytes| EdgePlan::decode(bytes.as_slice()).ok());
    let plan = plan.ok_or_else(|| NetError::Host(format!("the plan in `{}` is corrupt", path.display())))?;
    Ok(Some(Contents {
        plan,
        ports: record.ports,
    }))
}

/// Stores the contents, or removes the file if the plan is empty.
pub(super) fn write(path: &Path, contents: &Contents) -> Result<(), NetError> {
    let Contents { plan, ports } = contents;
    let record = (*plan != EdgePlan::default()).then(|| Record {
        version: VERSION,
        plan: hex::encode(plan.encode_to_vec()),
        ports: ports.clone(),
    });
    stored::write(path, record.as_ref())
}
