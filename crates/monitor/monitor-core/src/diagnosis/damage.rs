//! Checks for disks, replicas and cached images in which a scrub or a guest has met damage.

use crate::checks::{DISK_DAMAGED, IMAGE_DAMAGED, REPLICA_DAMAGED};
use crate::facts::DamagedCopy;
use crate::finding::{Finding, format_list};

const DISK_FIX: &str = "check the node's storage with `dmesg`; if the disk stays damaged, use its replica or a backup, as docs/guides/integrity.md describes";

pub(super) fn finding(copy: &DamagedCopy) -> Finding {
    let DamagedCopy {
        name, node, detail, ..
    } = copy;
    let used_by = if copy.vms.is_empty() {
        String::new()
    } else {
        format!(", which the VM {} uses,", format_list(&copy.vms))
    };
    let (project, _) = name.split_once('/').unwrap_or_default();
    match copy.kind.as_str() {
        "image" => {
            let cause = format!("the cached image {name}{used_by} is damaged: {detail}");
            let fix = "the node fetches it again by itself; if no server has it any more, import the same file again";
            IMAGE_DAMAGED.finding(node, cause, fix)
        }
        "replica" => {
            let cause = format!("the replica of the VM {name} is damaged: {detail}");
            let fix = "the next run repairs it, and starts by itself; `hearth vm replication show` says why it fails, if it does";
            REPLICA_DAMAGED.finding(node, cause, fix).in_project(project)
        }
        "root" => {
            let cause = format!("the root disk of the VM {name} is damaged: {detail}");
            DISK_DAMAGED.finding(node, cause, DISK_FIX).in_project(project)
        }
        // A kind that only a newer server knows is reported too.
        kind => {
            let cause = format!("the {kind} {name}{used_by} is damaged: {detail}");
            DISK_DAMAGED.finding(node, cause, DISK_FIX).in_project(project)
        }
    }
}
