//! The plan and its ports on disk, so that a restarted agent leaves connections alone and needs no control plane.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use hearth_service::format::Format;
use plasmavmc_client::agent::EdgePlan;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::setup::ActivePort;

pub(super) const FILE: &str = "external-addresses.json";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the node's external addresses", VERSION);

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    /// Protobuf, in hexadecimal.
    plan: String,
    ports: BTreeMap<String, ActivePort>,
}

/// What is stored; the ports are by tap.
pub(super) type Contents = (EdgePlan, BTreeMap<String, ActivePort>);

pub(super) fn read(path: &Path) -> io::Result<Option<Contents>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    FORMAT
        .check_json(path.display(), "version", &bytes)
        .map_err(io::Error::other)?;
    let record: Record = serde_json::from_slice(&bytes)?;
    let plan = hex::decode(record.plan).map_err(io::Error::other)?;
    let plan = EdgePlan::decode(plan.as_slice()).map_err(io::Error::other)?;
    Ok(Some((plan, record.ports)))
}

/// An empty plan leaves no file.
pub(super) fn write(path: &Path, (plan, ports): &Contents) -> io::Result<()> {
    if *plan == EdgePlan::default() {
        return match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
    }
    let record = Record {
        version: VERSION,
        plan: hex::encode(plan.encode_to_vec()),
        ports: ports.clone(),
    };
    hearth_service::fs::write_atomic(path, &serde_json::to_vec(&record)?, 0o600)
}
