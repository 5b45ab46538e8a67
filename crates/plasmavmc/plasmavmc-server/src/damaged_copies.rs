//! Lists the damaged disks, replicas and cached images for the health report, with the names of what they affect.

use plasmavmc_client::integrity::CopyId;
use plasmavmc_store::copy_checks::CheckRecord;
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::{Store, StoreError, Stored, keys};
use serde_json::{Value, json};

/// Leaves out the copies that count as missing, because the report lists those elsewhere.
pub(crate) async fn list(store: &Store, volumes: &[Stored<VolumeRecord>]) -> Result<Vec<Value>, StoreError> {
    let mut checks = store.all_copy_checks().await?;
    checks.retain(|check| check.damage.is_some() && !check.counts_as_missing);
    if checks.is_empty() {
        return Ok(Vec::new());
    }
    let vms = store.list_all::<VmRecord>(keys::VMS).await?;
    let entries = checks.iter().filter_map(|check| entry(check, &vms, volumes));
    Ok(entries.collect())
}

fn uses_image(vm: &VmRecord, sha256: &str) -> bool {
    // A boot volume is a copy of its image, and no longer reads it.
    let base_image = vm.image.iter().filter(|_| vm.boot_volume().is_none());
    let mut images = base_image
        .chain(&vm.rescue)
        .chain(vm.cdroms.values())
        .chain(vm.microvm.images());
    images.any(|image| image.sha256 == sha256)
}

/// Returns `None` for a copy that is no longer in use, such as a superseded disk.
fn entry(check: &CheckRecord, vms: &[Stored<VmRecord>], volumes: &[Stored<VolumeRecord>]) -> Option<Value> {
    let vm_names = |is_affected: &dyn Fn(&VmRecord) -> bool| -> Vec<String> {
        let affected = vms.iter().map(|vm| &vm.value).filter(|vm| is_affected(vm));
        affected.map(|vm| format!("{}/{}", vm.project, vm.name)).collect()
    };
    let is_here = |vm: &VmRecord| check.is_on_node(vm.placement.node.as_str());
    let describe = |kind: &str, name: &str, vms: &[String]| {
        json!({
            "kind": kind, "name": name, "vms": vms,
            "node": check.holder.to_string(), "detail": check.damage,
        })
    };
    match check.copy()? {
        CopyId::Root(id) => {
            let names = vm_names(&|vm| vm.id.to_string() == id && is_here(vm));
            Some(describe("root", names.first()?, &names))
        }
        CopyId::Replica(id) => {
            let names = vm_names(&|vm| vm.disks.replication.iter().any(|replica| replica.id == id));
            Some(describe("replica", names.first()?, &names))
        }
        CopyId::Volume(id) => {
            let mut records = volumes.iter().map(|volume| &volume.value);
            let record = records.find(|record| record.id.to_string() == id)?;
            let is_current = record.local_node().is_none_or(|node| check.is_on_node(node));
            let name = format!("{}/{}", record.project, record.name);
            let names = vm_names(&|vm| record.volume.vm() == Some(vm.id));
            is_current.then(|| describe("volume", &name, &names))
        }
        CopyId::Image(sha256) => {
            let names = vm_names(&|vm| is_here(vm) && uses_image(vm, &sha256));
            Some(describe("image", &sha256, &names))
        }
    }
}
