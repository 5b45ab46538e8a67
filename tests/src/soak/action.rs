//! The actions that the soak test can perform on a VM and its volumes, and their API routes.
//!
//! The test runs in parallel lanes. Each lane creates one VM, applies actions to it, and finally purges it.

use clap::ValueEnum;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Action {
    Start,
    Stop,
    ForceStop,
    Pause,
    Resume,
    Reboot,
    Reset,
    Rescue,
    Unrescue,
    Migrate,
    Snapshot,
    DeleteSnapshot,
    Rollback,
    Clone,
    CloneSnapshot,
    Backup,
    VerifyBackup,
    DeleteBackup,
    /// Restore a backup as a new VM
    Restore,
    /// Restore a backup in place
    Overwrite,
    /// Replace the root disk with a new one from the image
    Rebuild,
    /// Create an image from the root disk
    Image,
    /// Export the VM, and import the result as a new one
    Export,
    /// Enlarge the root disk
    Grow,
    Rename,
    AddNic,
    RemoveNic,
    /// Open or close a port by changing the security group
    Secure,
    Delete,
    /// Restore the VM from the trash
    Undelete,
    CreateVolume,
    Attach,
    Detach,
    Resize,
    Upload,
    Download,
    CopyVolume,
    DeleteVolume,
    UndeleteVolume,
    /// Move a volume between local and shared storage
    MoveVolume,
    /// Move the root disk between local and shared storage
    MoveRoot,
    /// Set up replication
    Replicate,
    RunReplication,
    Unreplicate,
    /// Cancel the operation that is running at the same time
    Cancel,
}

use Action::*;

impl Action {
    /// One action for each kind of work on a VM's process or disks. The remaining actions are variants of
    /// these, or change only stored records.
    #[rustfmt::skip]
    pub(super) const MAIN: &[Action] = &[
        Start, Stop, Pause, Resume, Reboot, Migrate, Snapshot, DeleteSnapshot, Rollback, Clone, Backup, Overwrite, Image, Grow,
        Delete, Attach, Detach, Resize, Upload, Download, CopyVolume, MoveVolume, Cancel,
    ];

    pub(super) fn method(self) -> &'static str {
        let (method, _) = self.route();
        method
    }

    pub(super) fn path_template(self) -> &'static str {
        let (_, path) = self.route();
        path
    }

    /// Returns the HTTP method and the project-relative path, as written in the OpenAPI document.
    fn route(self) -> (&'static str, &'static str) {
        match self {
            Start => ("POST", "vms/{vm}/start"),
            Stop | ForceStop => ("POST", "vms/{vm}/stop"),
            Pause => ("POST", "vms/{vm}/pause"),
            Resume => ("POST", "vms/{vm}/resume"),
            Reboot => ("POST", "vms/{vm}/reboot"),
            Reset => ("POST", "vms/{vm}/reset"),
            Rescue => ("POST", "vms/{vm}/rescue"),
            Unrescue => ("POST", "vms/{vm}/unrescue"),
            Migrate => ("POST", "vms/{vm}/migrate"),
            Snapshot => ("POST", "vms/{vm}/snapshots"),
            DeleteSnapshot => ("DELETE", "vms/{vm}/snapshots/{snapshot}"),
            Rollback => ("POST", "vms/{vm}/snapshots/{snapshot}/rollback"),
            Clone | CloneSnapshot => ("POST", "vms/{vm}/clone"),
            Backup => ("POST", "backups"),
            VerifyBackup => ("POST", "backups/{backup}/verify"),
            DeleteBackup => ("DELETE", "backups/{backup}"),
            Restore | Overwrite => ("POST", "backups/{backup}/restore"),
            Rebuild => ("POST", "vms/{vm}/rebuild"),
            Image => ("POST", "images"),
            Export => ("GET", "vms/{vm}/export"),
            Grow | Rename => ("PATCH", "vms/{vm}"),
            AddNic => ("POST", "vms/{vm}/nics"),
            RemoveNic => ("DELETE", "vms/{vm}/nics/{index}"),
            Secure => ("PUT", "vms/{vm}/security-groups"),
            Delete => ("DELETE", "vms/{vm}"),
            Undelete | UndeleteVolume => ("POST", "trash/{item}/restore"),
            CreateVolume | CopyVolume => ("POST", "volumes"),
            Attach => ("POST", "volumes/{volume}/attach"),
            Detach => ("POST", "volumes/{volume}/detach"),
            Resize => ("POST", "volumes/{volume}/resize"),
            Upload => ("PUT", "volumes/{volume}/contents"),
            Download => ("GET", "volumes/{volume}/contents"),
            DeleteVolume => ("DELETE", "volumes/{volume}"),
            MoveVolume => ("POST", "volumes/{volume}/move"),
            MoveRoot => ("POST", "vms/{vm}/move-disk"),
            Replicate => ("PUT", "vms/{vm}/replication"),
            RunReplication => ("POST", "vms/{vm}/replication/run"),
            Unreplicate => ("DELETE", "vms/{vm}/replication"),
            Cancel => ("POST", "operations/{operation}/cancel"),
        }
    }

    pub(super) fn is_power(self) -> bool {
        matches!(
            self,
            Start | Stop | ForceStop | Pause | Resume | Reboot | Reset | Rescue | Unrescue
        )
    }

    /// Whether accepting this action may cause an unfinished operation of `earlier` to fail.
    pub(super) fn may_abort(self, earlier: Action) -> bool {
        if self == Cancel {
            return true;
        }
        // A paused guest cannot release a device.
        if self == Pause && matches!(earlier, Detach | RemoveNic) {
            return true;
        }
        // A change of the power state may interrupt a transfer from the VM's disks.
        if matches!(earlier, Download | Image | Export) {
            return self.is_power();
        }
        // Replacing the disks restarts the guest, which supersedes an earlier power request.
        if matches!(self, Rollback | Overwrite | Rebuild) {
            return earlier.is_power();
        }
        // A power request or a deletion supersedes an earlier power request, and may interrupt a move.
        let changes_power_state = self.is_power() || self == Delete;
        let is_earlier_a_move = matches!(earlier, Migrate | MoveVolume | MoveRoot);
        changes_power_state && (earlier.is_power() || is_earlier_a_move)
    }

    /// Whether the guest may write to its disks during this action without making the result ambiguous.
    pub(super) fn allows_writes(self) -> bool {
        matches!(
            self,
            Migrate
                | DeleteSnapshot
                | MoveVolume
                | MoveRoot
                | Replicate
                | RunReplication
                | CloneSnapshot
                | Grow
                | Resize
                | Attach
                | AddNic
                | Rename
                | Cancel
        )
    }

    /// Returns the actions that may be needed to reach a state in which this action is possible. Changing the
    /// power state and attaching a volume are left out, because the planner tries those for every action.
    pub(super) fn prerequisites(self) -> &'static [Action] {
        match self {
            DeleteSnapshot | Rollback | CloneSnapshot => &[Snapshot],
            VerifyBackup | DeleteBackup | Restore | Overwrite => &[Backup],
            Unrescue => &[Rescue],
            RunReplication | Unreplicate => &[Replicate],
            // The VM has at most one extra NIC, so adding and removing it alternate.
            AddNic => &[RemoveNic],
            RemoveNic => &[AddNic],
            Undelete => &[Delete],
            // A volume must be detached before it is attached again or deleted, and it cannot be detached
            // while a snapshot includes it.
            Attach | Detach | DeleteVolume => &[DeleteSnapshot, Detach],
            UndeleteVolume => &[DeleteSnapshot, Detach, DeleteVolume],
            _ => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum;

    use super::Action;

    /// Routes that have no action, each with the reason.
    #[rustfmt::skip]
    const EXEMPT: &[(&str, &str)] = &[
        ("POST vms", "every lane starts with it"),
        ("POST vms/{vm}/replication/failover", "loses writes by design; `tests/faults/storage/replication.rs` checks which"),
        ("DELETE trash/{item}", "every lane ends with it"),
        ("POST backup-jobs/{operation}/cancel", "an older path of `cancel`"),
        ("POST vms/{vm}/import/disks/{disk}/digests", "the check of every `export` imports it warm"),
        ("POST vms/{vm}/import/disks/{disk}/changes", "the check of every `export` imports it warm"),
        ("POST vms/{vm}/import/cutover", "the check of every `export` imports it warm"),
        ("POST vms/{vm}/exec", "needs a guest agent, and changes nothing outside the guest"),
        ("POST vms/{vm}/signal", "needs a container, and changes nothing outside the guest"),
        ("DELETE vms/{vm}/exec/{pid}", "needs a guest agent, and changes nothing outside the guest"),
        ("PUT vms/{vm}/file", "needs a guest agent; to the cluster it is a write by the guest"),
        ("PUT vms/{vm}/cdroms/{drive}", "a CD is read-only, and the guest has no driver to check it"),
        ("DELETE vms/{vm}/cdroms/{drive}", "a CD is read-only, and the guest has no driver to check it"),
        ("PATCH volumes/{volume}", "sets only the name, labels and deletion protection, which no node sees"),
        ("PATCH vms/{vm}/snapshots/{snapshot}", "sets only labels, which no node sees"),
        ("PATCH vms/{vm}/nics/{index}", "changes the node's filters, as `secure` does, or the addresses for the next boot"),
    ];

    /// Returns every route of the OpenAPI document as `METHOD path`, without the project's path prefix.
    fn documented_routes() -> BTreeSet<String> {
        let document = std::fs::read(crate::root().join("openapi/plasmavmc.json")).unwrap();
        let document: serde_json::Value = serde_json::from_slice(&document).unwrap();
        let mut routes = BTreeSet::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            let path = path.trim_start_matches("/v1/projects/{project}/");
            for method in methods.as_object().unwrap().keys() {
                routes.insert(format!("{} {path}", method.to_uppercase()));
            }
        }
        routes
    }

    fn may_change_vm_or_volume(route: &str) -> bool {
        let words = Vec::from_iter(route.split([' ', '/']));
        let method = words[0];
        let collection = words[1];
        let acts_directly = words.contains(&"vms") || words.contains(&"volumes");
        let acts_indirectly = ["backups", "backup-jobs", "trash", "operations"].contains(&collection);
        method != "GET" && (acts_directly || acts_indirectly)
    }

    #[test]
    fn every_mutating_vm_or_volume_route_has_an_action_or_a_reason() {
        let routes = documented_routes();
        let actions = Action::value_variants().iter().map(|action| action.route());
        let mut known: BTreeSet<_> = actions.map(|(method, path)| format!("{method} {path}")).collect();
        for (route, _) in EXEMPT {
            assert!(
                known.insert((*route).to_owned()),
                "`{route}` has an action; remove it from EXEMPT"
            );
        }

        let unknown = Vec::from_iter(
            routes
                .difference(&known)
                .filter(|route| may_change_vm_or_volume(route)),
        );
        assert!(
            unknown.is_empty(),
            "give these an action, or a reason in EXEMPT: {unknown:?}"
        );
        let stale = Vec::from_iter(known.difference(&routes));
        assert!(stale.is_empty(), "the API has no such routes: {stale:?}");
    }
}
