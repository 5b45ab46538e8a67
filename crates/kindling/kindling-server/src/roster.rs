//! Repairs the machine records after Chainfire was restored from an older backup.
//!
//! Every server keeps the admitted machines in a file (the roster), as it does the revoked machines. A
//! machine is *admitted* once it has used its join token; from then on its record has an address.
//!
//! A node name can be reused, but machine names are unique and revocations are permanent. An entry that is on
//! disk but not in Chainfire must therefore have been lost in a restore.
//!
//! Without this repair, a removed machine would be accepted again, a used token would work again, and a new
//! machine could get the node name of one that is switched off.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use hearth_disk::durable;
use hearth_service::error::ApiError;
use hearth_service::format::Format;
use hearth_service::pki::write_private;
use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::record::{MachineRecord, VERSION};
use crate::store::{ABSENT_REVISION, Store};

/// Name of the file, in the server's data directory.
pub(crate) const FILE: &str = "machines.json";
const FORMAT: Format = Format::new("the list of admitted machines", VERSION);

type Machines = BTreeMap<Name, MachineRecord>;

#[derive(Serialize, Deserialize)]
struct Roster {
    v: u32,
    machines: Machines,
}

#[derive(Debug, PartialEq, Eq)]
enum Repair {
    /// Delete the record of a machine that was removed.
    Remove(Name),
    /// Write the record of a machine that was admitted.
    Readmit(Name, MachineRecord),
}

/// Compares Chainfire's records with the roster. Revoked machines are removed. A machine in the roster is
/// readmitted if it is not revoked and its node name is free or has only an unused token.
fn plan_repairs(in_chainfire: &Machines, on_disk: &Machines, revoked: &BTreeSet<String>) -> Vec<Repair> {
    let mut repairs = Vec::new();
    for (node, record) in in_chainfire {
        if revoked.contains(&record.machine) {
            repairs.push(Repair::Remove(node.clone()));
        }
    }
    for (node, record) in on_disk {
        let is_name_taken = in_chainfire.get(node).is_some_and(is_admitted);
        if !is_name_taken && !revoked.contains(&record.machine) {
            repairs.push(Repair::Readmit(node.clone(), record.clone()));
        }
    }
    repairs
}

fn is_admitted(record: &MachineRecord) -> bool {
    record.address().is_some()
}

fn read(file: &Path) -> Result<Machines, ApiError> {
    let context = "reading the list of admitted machines";
    let bytes = match std::fs::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Machines::new()),
        read => read.map_err(|error| ApiError::internal(context, error))?,
    };
    FORMAT
        .check_json(file.display(), "v", &bytes)
        .map_err(|error| ApiError::internal(context, error))?;
    let roster: Roster =
        serde_json::from_slice(&bytes).map_err(|error| ApiError::internal(context, error))?;
    Ok(roster.machines)
}

/// Repairs Chainfire's records from the file, or, if they need no repair, updates the file. Returns `false`
/// after repairs; the caller must then call it again.
pub(crate) async fn sync(store: &Store, file: &Path, revoked: &BTreeSet<String>) -> Result<bool, ApiError> {
    let stored = store.machines().await?;
    let mut machines: Machines = stored
        .iter()
        .map(|(node, entry)| (node.clone(), entry.value.clone()))
        .collect();
    let on_disk = read(file)?;

    // The writes are conditional. If a record has changed meanwhile, the next call plans its repair again.
    let repairs = plan_repairs(&machines, &on_disk, revoked);
    for repair in &repairs {
        match repair {
            Repair::Remove(node) => {
                if let Some(entry) = stored.get(node) {
                    store.remove(node, entry).await?;
                }
            }
            Repair::Readmit(node, record) => {
                let revision = stored.get(node).map_or(ABSENT_REVISION, |entry| entry.revision);
                let is_stored = store.put(node, revision, record).await?;
                if is_stored {
                    tracing::warn!(%node, "restored the record of a machine that joined after the backup");
                }
            }
        }
    }

    machines.retain(|_, record| is_admitted(record));
    // Update the file only when no repair is pending, so that it never loses a machine that is still missing
    // from Chainfire.
    if repairs.is_empty() && machines != on_disk {
        let context = "writing the list of admitted machines";
        let bytes = crate::store::encode_json(&Roster { v: VERSION, machines })?;
        if let Some(directory) = file.parent() {
            durable::create_dir_all(directory, durable::DEFAULT_DIR_MODE)
                .map_err(|error| ApiError::internal(context, error))?;
        }
        write_private(file, &bytes).map_err(|error| ApiError::internal(context, error))?;
    }
    Ok(repairs.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Stage;

    fn admitted(name: &str) -> (Name, MachineRecord) {
        let stage = Stage::Admitted {
            keys: String::new(),
            address: [10, 0, 0, 2].into(),
        };
        machine(name, stage)
    }

    fn invited(name: &str) -> (Name, MachineRecord) {
        machine(name, Stage::Invited { expires_s: 1 })
    }

    /// Returns the node name and record of the machine `NODE-SUFFIX`.
    fn machine(name: &str, stage: Stage) -> (Name, MachineRecord) {
        let record = MachineRecord {
            v: VERSION,
            creator: None,
            machine: name.to_owned(),
            secret: None,
            roles: crate::roles::Roles::default(),
            stage,
        };
        (name.split_once('-').unwrap().0.parse().unwrap(), record)
    }

    #[test]
    fn repairs_restore_the_removals_and_joins_after_a_backup() {
        // After the backup, `invited-1` and `younger-1` joined and `removed-1` was removed. `missed-1` joined
        // and was removed again, but is still in the roster.
        let backup = [admitted("same-1"), admitted("removed-1"), invited("invited-1")];
        let on_disk = [
            admitted("same-1"),
            admitted("invited-1"),
            admitted("younger-1"),
            admitted("missed-1"),
        ];
        let revoked = ["removed-1", "missed-1"].map(str::to_owned).into();
        let readmit = |name| {
            let (node, record) = admitted(name);
            Repair::Readmit(node, record)
        };
        assert_eq!(
            plan_repairs(&backup.into(), &on_disk.into(), &revoked),
            [
                Repair::Remove("removed".parse().unwrap()),
                readmit("invited-1"),
                readmit("younger-1")
            ]
        );
    }

    #[test]
    fn an_earlier_machine_of_a_name_neither_replaces_nor_removes_its_successor() {
        let stored = Machines::from([admitted("node-2")]);
        let on_disk = Machines::from([admitted("node-1")]);
        for revoked in [BTreeSet::new(), BTreeSet::from(["node-1".to_owned()])] {
            assert!(plan_repairs(&stored, &on_disk, &revoked).is_empty());
        }
    }

    #[test]
    fn only_a_missing_file_counts_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        assert!(read(&file).unwrap().is_empty());
        assert!(read(directory.path()).is_err());
        for (text, is_readable) in [
            (r#"{"v":1,"machines":{}}"#, true),
            (r#"{"v":2,"machines":{}}"#, false),
            (r#"{"v":1,"machines":{"node":{}}}"#, false),
            ("", false),
        ] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(read(&file).is_ok(), is_readable, "{text}");
        }
    }
}
