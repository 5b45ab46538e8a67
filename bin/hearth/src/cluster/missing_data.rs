//! Checks that keep `hearth up` from silently starting empty when data has disappeared, as when a file system
//! is not mounted.
//!
//! A *store* is the data that one process keeps on disk. `hearth_node::stored` records which stores have
//! existed, and so detects their loss.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use hearth_node::stored::{MissingNodeData, is_empty};
use hearth_node::{Process, SpecFile, roles};
use hearth_types::ErrorKind;

use super::layout::Layout;
use crate::context::Context;
use crate::failure::fail;
use crate::output::note;

/// The value of `--accept-data-loss` for the whole data directory.
const WHOLE_NODE: &str = "node";

fn print_finding(layout: &Layout, missing: &MissingNodeData) {
    note(format!(
        "critical: data-missing on {}: {}",
        layout.spec.name, missing.cause
    ));
    note(format!("  fix: {}", missing.fix));
}

/// Refuses to create a cluster in what looks like an empty mount point, if a cluster used to be there. The
/// evidence is a CLI context (a saved connection) that still refers to a CA file in that directory.
///
/// `accepted_losses` holds the values of `--accept-data-loss`.
pub(super) fn check_not_unmounted(data: &Path, accepted_losses: &[String], context: &Context) -> Result<()> {
    check_not_unmounted_with(data, accepted_losses, |ca| context.has_ca(ca))
}

/// Implements [`check_not_unmounted`]. `is_known_ca` tells whether a CLI context refers to a CA file.
fn check_not_unmounted_with(
    data: &Path,
    accepted_losses: &[String],
    is_known_ca: impl Fn(&Path) -> bool,
) -> Result<()> {
    let data = std::path::absolute(data)?;
    let ca = data.join("pki/ca.crt");
    let has_vanished = !Layout::exists(&data) && !ca.exists() && is_known_ca(&ca);
    let is_loss_accepted = accepted_losses.iter().any(|name| name == WHOLE_NODE);
    if !has_vanished || is_loss_accepted {
        return Ok(());
    }
    let cause = format!("`{}` held a cluster, and is now missing or empty", data.display());
    // If the nearest directory that exists is empty, it is probably a mount point without its file system.
    // If it holds other files, the cluster was probably deleted on purpose, so only warn.
    let nearest_existing = data.ancestors().find(|path| path.symlink_metadata().is_ok());
    if nearest_existing.is_some_and(is_empty) {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            cause,
            format!(
                "mount its file system; to create a new cluster instead, add `--accept-data-loss {WHOLE_NODE}`"
            ),
        ));
    }
    note(format!(
        "warning: {cause}; creating a new one. If you did not delete it, run `hearth cluster reset` and put it back"
    ));
    Ok(())
}

/// Fails if the node's CA or seal keys have disappeared, so that new ones are not generated in their place.
pub(super) fn check_keys(layout: &Layout) -> Result<()> {
    if let Some(missing) = layout.missing_keys() {
        print_finding(layout, &missing);
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "the node's keys are missing",
            "nothing was changed",
        ));
    }
    Ok(())
}

/// Refuses to create a node in a directory that holds the data of a member of Chainfire (the cluster's Raft
/// store), but has lost the node's spec file or CA certificate.
pub(super) fn check_no_leftover_member(layout: &Layout) -> Result<()> {
    let Some(member_dir) = find_member_dir(&layout.data) else {
        return Ok(());
    };
    for required_file in [SpecFile::path(&layout.data), layout.pki("ca.crt")] {
        if !required_file.exists() {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "`{}` holds a cluster's data, but `{}` is missing",
                    member_dir.display(),
                    required_file.display()
                ),
                "mount its file system or move it back; for a new cluster, use another --data-dir",
            ));
        }
    }
    Ok(())
}

/// Returns a directory in `data` that holds a Chainfire member's Raft log.
fn find_member_dir(data: &Path) -> Option<std::path::PathBuf> {
    let entries = fs::read_dir(data).ok()?;
    for entry in entries.flatten() {
        let path = entry.path();
        // A restore or a recovery sets a directory aside by adding a suffix, such as `.before-restore`.
        let is_set_aside = path.extension().is_some();
        if !is_set_aside && path.join("raft/DISK").exists() {
            return Some(path);
        }
    }
    None
}

/// Handles `--accept-data-loss`: lets the named processes start without their data.
pub(super) fn accept_data_loss(layout: &Layout, names: &[String]) -> Result<()> {
    for name in names.iter().filter(|name| *name != WHOLE_NODE) {
        let Some(process) = layout.process(name) else {
            return Err(fail(
                ErrorKind::InvalidArgument,
                format!("this node has no process `{name}`"),
                "`hearth status` names the processes whose data is missing",
            ));
        };
        if process.role.name == "chainfire" {
            rebuild_member(layout, &process)?;
        } else {
            layout.accept_loss(&process)?;
        }
    }
    Ok(())
}

/// Makes a Chainfire member whose data is missing get it from the other members.
fn rebuild_member(layout: &Layout, process: &Process) -> Result<()> {
    if layout.missing_store(process).is_none() {
        return Ok(());
    }
    let peers = other_members(layout, process)?;
    if peers.is_empty() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("`{}` has no other member to get its data from", process.name),
            "restore a backup (docs/runbooks/missing-data.md); `hearth cluster reset` deletes the node",
        ));
    }
    Ok(layout.request_rebuild(process, &peers)?)
}

/// Returns the peer addresses of the other members, as far as this node knows them. The first machine's
/// configuration lists none, but its monitor has a list of the machines.
fn other_members(layout: &Layout, process: &Process) -> Result<BTreeSet<String>> {
    let config = layout.config(process)?;
    let members = config
        .get("chainfire")
        .and_then(|table| table.get("members")?.as_array());
    let mut peers = BTreeSet::new();
    for member in members.into_iter().flatten() {
        let field = |name: &str| member.get(name).and_then(toml::Value::as_str);
        if field("name") != Some(process.name.as_str()) {
            peers.extend(field("peer").map(str::to_owned));
        }
    }
    if layout.spec.address.is_some() {
        let port = layout.port(roles::CHAINFIRE_PEER);
        for machine in monitor_probe::Probe::from_layout(layout)?.cached_members() {
            if machine.has_control_plane() && machine.address != layout.spec.address {
                peers.extend(
                    machine
                        .address
                        .map(|address| SocketAddr::new(address, port).to_string()),
                );
            }
        }
    }
    Ok(peers)
}

/// Prints a finding for each missing store. If a process cannot start without its store, aborts `hearth up`
/// with an error. The supervisor is started first, so that the node's other services run all the same.
pub(super) fn abort_if_store_is_missing(layout: &Layout) -> Result<()> {
    let mut missing = layout.missing_stores();
    for store in &missing {
        print_finding(layout, store);
    }
    // A Chainfire member that may join an existing cluster gets its data from there, so it blocks nothing.
    missing.retain(|store| !store.may_start_empty);
    if missing.is_empty() {
        return Ok(());
    }
    super::supervisor::start(layout)?;
    let names = Vec::from_iter(missing.into_iter().map(|store| store.process));
    Err(fail(
        ErrorKind::Unavailable,
        format!("waiting for the data of {}", names.join(", ")),
        "the other services are starting; `hearth status` shows them",
    ))
}

#[cfg(test)]
mod tests {
    use hearth_node::NodeSpec;

    use super::*;

    fn write(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "data").unwrap();
    }

    fn node(data: &Path) -> Layout {
        Layout::new(data, NodeSpec::new("node01".parse().unwrap())).unwrap()
    }

    #[test]
    fn a_members_data_needs_both_its_spec_and_its_ca() {
        let data = tempfile::tempdir().unwrap();
        let layout = node(data.path());
        // A member's directory that a restore has set aside does not count.
        write(&data.path().join("chainfire-1.before-restore/raft/DISK"));
        check_no_leftover_member(&layout).unwrap();

        write(&data.path().join("chainfire-1/raft/DISK"));
        let files = [SpecFile::path(data.path()), layout.pki("ca.crt")];
        for missing_file in &files {
            for file in &files {
                write(file);
            }
            check_no_leftover_member(&layout).unwrap();
            fs::remove_file(missing_file).unwrap();
            assert!(
                check_no_leftover_member(&layout).is_err(),
                "{}",
                missing_file.display()
            );
        }
    }

    #[test]
    fn the_only_member_may_not_start_empty_and_lost_keys_are_not_replaced() {
        let data = tempfile::tempdir().unwrap();
        let mut layout = node(data.path());
        layout.spec.local_members = 1;
        check_keys(&layout).unwrap();
        // Once the node has been created, its keys are required. This test never generates them.
        layout.sync().unwrap();
        assert!(check_keys(&layout).is_err());

        // As long as nothing is missing, there is no loss to refuse.
        let member_name = layout.processes_of("chainfire").remove(0).name;
        let names = [member_name.clone()];
        accept_data_loss(&layout, &names).unwrap();

        // State without a Raft log is a partial loss. The member would start a new cluster, so it is refused.
        let leftover_file = layout.state_dir(&member_name).join("state/file");
        write(&leftover_file);
        assert!(accept_data_loss(&layout, &names).is_err());
        assert!(leftover_file.exists());

        // With other members, it asks them for its rebuild.
        layout.spec.local_members = 3;
        accept_data_loss(&layout, &names).unwrap();
        let dir = layout.state_dir(&member_name);
        assert_eq!(hearth_node::damage::read_peers(&dir).len(), 2);
        assert!(
            hearth_node::damage::Repair::load(&dir)
                .unwrap()
                .unwrap()
                .is_unusable
        );
        assert_eq!(layout.missing_stores(), []);
    }

    #[test]
    fn an_empty_mount_point_of_a_known_cluster_needs_consent_for_the_whole_node() {
        let mount = tempfile::tempdir().unwrap();
        fs::create_dir(mount.path().join("lost+found")).unwrap();
        let below_mount = mount.path().join("hearth/data");
        let no_consent: &[String] = &[];
        let consent_for_one_process = ["chainfire-1".to_owned()];
        let consent_for_whole_node = [WHOLE_NODE.to_owned()];
        let no_ca_is_known = |_: &Path| false;
        let every_ca_is_known = |_: &Path| true;
        for data in [mount.path(), below_mount.as_path()] {
            let its_ca_is_known = |ca: &Path| ca == data.join("pki/ca.crt");
            assert!(check_not_unmounted_with(data, no_consent, its_ca_is_known).is_err());
            assert!(check_not_unmounted_with(data, &consent_for_one_process, its_ca_is_known).is_err());
            check_not_unmounted_with(data, &consent_for_whole_node, its_ca_is_known).unwrap();
            check_not_unmounted_with(data, no_consent, no_ca_is_known).unwrap();
        }

        // With a file in it, the directory no longer looks like a mount point.
        write(&mount.path().join("other"));
        check_not_unmounted_with(&below_mount, no_consent, every_ca_is_known).unwrap();
    }
}
