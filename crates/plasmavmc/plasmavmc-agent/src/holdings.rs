//! Reports the VMs and volumes that exist on this node ("holdings") to the control plane, before receiving
//! assignments.
//!
//! This matters after a restore of Chainfire. The control plane then lacks the newer VMs and volumes, and has
//! outdated epochs (fencing tokens) for the others.
//!
//! A VM or volume that the control plane has no record of is an *orphan*. A record may also be missing
//! because the VM or volume was being deleted while the report was on its way. The control plane therefore
//! first replies that it is *unconfirmed*. If the next report still contains it, it is *confirmed* as an
//! orphan.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hearth_service::tasks::{Kind, chain};
use plasmavmc_client::agent::node_holdings_client::NodeHoldingsClient;
use plasmavmc_client::agent::{HeldVolume, Holdings, Power};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::ceph::Ceph;
use crate::node::Node;
use crate::volumes::{DISK_FILE, read_owner_record};

/// Timeout for the response to one report, and the delay before a failed RBD report is retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// The first report reveals the orphans and the second confirms them. The third covers changes in between.
const MAX_REPORTS: usize = 3;
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

/// Sends reports until the control plane has recorded everything.
///
/// # Errors
/// Fails if the control plane is unavailable. An older control plane that does not accept reports is not an
/// error.
pub(crate) async fn report(node: &Arc<Node>, channel: Channel) -> Result<(), Status> {
    // Leave out the RBD volumes at first. They follow in the background.
    let without_ceph = None;
    send_reports(node, channel.clone(), without_ceph).await?;
    if node.volumes.ceph.is_some() {
        let task_node = node.clone();
        node.tasks.spawn("ceph inventory", Kind::Background, async move {
            tokio::select! {
                () = report_with_ceph(&task_node, channel) => {}
                () = task_node.tasks.stopping() => {}
            }
            Ok(())
        });
    }
    Ok(())
}

/// Reports again, including the RBD volumes. This runs in the background, so that a slow or unavailable Ceph
/// does not delay the session with the control plane. The delay is safe: if a restore has rolled back a
/// volume's epoch, the owner records in Ceph still reject that epoch.
async fn report_with_ceph(node: &Arc<Node>, channel: Channel) {
    let Some(ceph) = &node.volumes.ceph else { return };
    let report_number = ceph.inventories.fetch_add(1, Ordering::Relaxed) + 1;
    // Stop retrying once a newer session has started its own report.
    while ceph.inventories.load(Ordering::Relaxed) == report_number {
        let Err(error) = prune_and_report(node, &channel, ceph).await else {
            return;
        };
        tracing::warn!(error, "cannot report the RBD volumes; retrying");
        tokio::time::sleep(REPORT_TIMEOUT).await;
    }
}

async fn prune_and_report(node: &Arc<Node>, channel: &Channel, ceph: &Ceph) -> Result<(), String> {
    node.volumes
        .prune_rbd(ceph)
        .await
        .map_err(|error| chain(&error))?;
    send_reports(node, channel.clone(), Some(ceph))
        .await
        .map_err(|status| status.message().to_owned())
}

/// Repeats the report while the reply lists unconfirmed orphans. Each report confirms those listed so far.
/// The RBD volumes are included only if `ceph` is given.
async fn send_reports(node: &Arc<Node>, channel: Channel, ceph: Option<&Ceph>) -> Result<(), Status> {
    let mut client = NodeHoldingsClient::new(channel);
    let mut confirmed = Vec::new();
    for _ in 0..MAX_REPORTS {
        let rbd_volumes = match ceph {
            Some(ceph) => ceph
                .inventory()
                .await
                .map_err(|error| Status::unavailable(chain(&error)))?,
            None => Vec::new(),
        };
        let mut holdings = collect_holdings(node, &confirmed).await?;
        holdings.volumes.extend(rbd_volumes);
        let reply = match tokio::time::timeout(REPORT_TIMEOUT, client.report(holdings)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) if matches!(status.code(), Code::Unimplemented | Code::Internal) => {
                tracing::info!(%status, "the control plane does not accept inventory reports");
                return Ok(());
            }
            Ok(Err(status)) => return Err(status),
            Err(_) => return Err(Status::deadline_exceeded("no response to the inventory report")),
        };
        stop_orphans(node, &reply.stop);
        if reply.unconfirmed.is_empty() {
            break;
        }
        confirmed.extend(reply.unconfirmed);
    }
    Ok(())
}

/// Builds a report. SSH keys and user data are included only for the VMs in `confirmed`, because the control
/// plane has its own copy for every VM that is not an orphan.
async fn collect_holdings(node: &Node, confirmed: &[String]) -> Result<Holdings, Status> {
    let mut vms = node.vms.assignments();
    for vm in vms.iter_mut().filter(|vm| !confirmed.contains(&vm.vm_id)) {
        if let Some(spec) = &mut vm.spec {
            spec.ssh_keys.clear();
            spec.user_data.clear();
        }
    }
    let roots = node.volumes.roots();
    // Scan on a blocking thread, because a shared directory may hang.
    let scan = tokio::task::spawn_blocking(move || {
        let mut volumes = Vec::new();
        for root in roots {
            for volume in scan_volumes(&root.class, &root.dir) {
                // The marker identifies the copy that an unfinished disk move has made. That copy is not yet
                // the volume.
                let marker = root
                    .dir
                    .join(&volume.volume_id)
                    .join(crate::volumes::INCOMING_MARKER_FILE);
                if !marker.exists() {
                    volumes.push(HeldVolume {
                        pool: root.pool.clone(),
                        ..volume
                    });
                }
            }
        }
        volumes
    });
    Ok(Holdings {
        vms,
        volumes: scan.await.map_err(|error| Status::aborted(error.to_string()))?,
        confirmed: confirmed.to_vec(),
    })
}

/// Powers off the orphans whose address or network now belongs to someone else. Their disks are kept.
fn stop_orphans(node: &Arc<Node>, ids: &[String]) {
    for mut vm in node.vms.assignments() {
        if ids.contains(&vm.vm_id) && vm.power() == Power::On {
            tracing::warn!(
                vm = vm.vm_id,
                "stopping an orphan whose address or network is in use"
            );
            vm.set_power(Power::OffForced);
            if let Err(error) = crate::supervisor::assign(node, vm) {
                tracing::error!(reason = %chain(&error), "cannot stop the orphan");
            }
        }
    }
}

/// Lists the volumes in the directory `root`, with their sizes and epochs.
pub(crate) fn scan_volumes(class: &str, root: &Path) -> Vec<HeldVolume> {
    let Ok(directories) = fs::read_dir(root) else {
        return Vec::new();
    };
    directories
        .flatten()
        .filter_map(|directory| read_volume(class, &directory))
        .collect()
}

/// Returns `None` if the directory has no readable qcow2 disk. The caller fills in the pool.
fn read_volume(class: &str, directory: &fs::DirEntry) -> Option<HeldVolume> {
    let path = directory.path();
    let size_bytes = virtual_size(&path.join(DISK_FILE))?;
    // An unreadable owner record is treated like a missing one.
    let owner = read_owner_record(&path).ok().flatten();
    Some(HeldVolume {
        volume_id: directory.file_name().into_string().ok()?,
        class: class.to_owned(),
        pool: String::new(),
        size_bytes,
        epoch: owner.as_ref().map_or(0, |owner| owner.epoch),
        opened_by: owner.map(|owner| owner.node).unwrap_or_default(),
    })
}

/// Reads the virtual size from a qcow2 header. `qemu-img` cannot be used, because a running guest locks the
/// file.
fn virtual_size(file: &Path) -> Option<u64> {
    let mut header = [0; 32];
    File::open(file).ok()?.read_exact(&mut header).ok()?;
    if !header.starts_with(QCOW2_MAGIC) {
        return None;
    }
    // The size is in bytes 24 to 31.
    let size = header.last_chunk()?;
    Some(u64::from_be_bytes(*size))
}

#[cfg(test)]
mod tests {
    use hearth_service::fail_points::FailPoints;
    use plasmavmc_client::agent::Volume;

    use super::*;
    use crate::volumes::Volumes;

    const CREATED_VOLUME_ID: &str = "00000000-0000-7000-8000-000000000001";
    const CLAIMED_VOLUME_ID: &str = "00000000-0000-7000-8000-000000000002";

    #[tokio::test]
    async fn volumes_are_found_with_their_size_and_epoch() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::new("a".to_owned(), dir.path(), None, FailPoints::in_process());
        let volume = |id: &str| Volume {
            volume_id: id.to_owned(),
            epoch: 4,
            class: "local".to_owned(),
            size_bytes: 3 << 20,
            ..Volume::default()
        };
        volumes.prepare(&volume(CREATED_VOLUME_ID), None).await.unwrap();
        // A volume that is only claimed has no disk yet, so the scan must not find it.
        volumes.claim(&volume(CLAIMED_VOLUME_ID)).await.unwrap();
        let roots = volumes.roots();
        let all_volumes: Vec<_> = roots
            .iter()
            .flat_map(|root| scan_volumes(&root.class, &root.dir))
            .collect();
        let expected = HeldVolume {
            volume_id: CREATED_VOLUME_ID.to_owned(),
            class: "local".to_owned(),
            size_bytes: 3 << 20,
            epoch: 4,
            opened_by: "a".to_owned(),
            pool: String::new(),
        };
        assert_eq!(all_volumes, [expected]);
    }

    #[tokio::test]
    async fn incoming_copy_is_not_reported() {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let volume = Volume {
            volume_id: CREATED_VOLUME_ID.to_owned(),
            class: "local".to_owned(),
            size_bytes: 1 << 20,
            ..Volume::default()
        };
        let file = node.volumes.prepare(&volume, None).await.unwrap().disk.path;
        assert_eq!(collect_holdings(&node, &[]).await.unwrap().volumes.len(), 1);
        fs::write(file.with_file_name(crate::volumes::INCOMING_MARKER_FILE), "").unwrap();
        assert!(collect_holdings(&node, &[]).await.unwrap().volumes.is_empty());
    }

    #[tokio::test]
    async fn keys_and_user_data_are_sent_only_for_a_vm_that_is_being_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let mut assignment = crate::vm_tests::vm_assignment(Power::Off);
        let spec = assignment.spec.as_mut().unwrap();
        spec.ssh_keys = vec!["key".to_owned()];
        spec.user_data = "secret".to_owned();
        node.vms.assign(assignment, &node.observations).unwrap();
        // The node's only VM is `vm-1`.
        for (confirmed, is_withheld) in [("vm-1", false), ("vm-2", true)] {
            let report = collect_holdings(&node, &[confirmed.to_owned()]).await.unwrap();
            let sent = report.vms[0].spec.as_ref().unwrap();
            assert_eq!(sent.ssh_keys.is_empty(), is_withheld);
            assert_eq!(sent.user_data.is_empty(), is_withheld);
        }
    }
}
