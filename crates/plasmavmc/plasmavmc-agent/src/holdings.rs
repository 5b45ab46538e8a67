//! Reports the VMs and volumes that exist on this node ("holdings") to the control plane, before receiving
//! assignments.
//!
//! This matters after a restore of Chainfire: the control plane then lacks the newer VMs and volumes, and has
//! outdated epochs for the others.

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
use crate::volumes::{DISK, read_note};

/// Timeout for the response to one report, and the delay before a failed RBD report is retried.
const REPORT_LIMIT: Duration = Duration::from_secs(30);
/// The first report reveals the orphans and the second confirms them. The third covers changes in between.
const MAX_REPORTS: usize = 3;

/// Sends reports until the control plane has recorded everything.
///
/// # Errors
/// Fails if the control plane is unavailable. An older control plane that does not accept reports is not an
/// error.
pub(crate) async fn report(node: &Arc<Node>, channel: Channel) -> Result<(), Status> {
    exchange(node, channel.clone(), None).await?;
    if node.volumes.ceph.is_some() {
        let shared = node.clone();
        node.tasks.spawn("ceph inventory", Kind::Background, async move {
            tokio::select! {
                () = report_with_ceph(&shared, channel) => {}
                () = shared.tasks.stopping() => {}
            }
            Ok(())
        });
    }
    Ok(())
}

/// Reports again, including the RBD volumes. This runs in the background, so that a slow or unavailable Ceph
/// does not delay the session. Until it succeeds, the owner records in Ceph reject any epoch that a restore
/// has rolled back.
async fn report_with_ceph(node: &Arc<Node>, channel: Channel) {
    let Some(ceph) = &node.volumes.ceph else { return };
    let session = ceph.inventories.fetch_add(1, Ordering::Relaxed) + 1;
    // Stop retrying once a newer session has started its own report.
    while ceph.inventories.load(Ordering::Relaxed) == session {
        let reported = match node.volumes.prune_rbd(ceph).await {
            Ok(()) => exchange(node, channel.clone(), Some(ceph))
                .await
                .map_err(|status| status.message().to_owned()),
            Err(error) => Err(chain(&error)),
        };
        let Err(error) = reported else { return };
        tracing::warn!(error, "cannot report the RBD volumes; retrying");
        tokio::time::sleep(REPORT_LIMIT).await;
    }
}

async fn exchange(node: &Arc<Node>, channel: Channel, ceph: Option<&Ceph>) -> Result<(), Status> {
    let mut client = NodeHoldingsClient::new(channel);
    let mut confirmed = Vec::new();
    for _ in 0..MAX_REPORTS {
        let in_ceph = match ceph {
            Some(ceph) => ceph
                .inventory()
                .await
                .map_err(|error| Status::unavailable(chain(&error)))?,
            None => Vec::new(),
        };
        let mut holdings = holdings(node, &confirmed).await?;
        holdings.volumes.extend(in_ceph);
        let reply = match tokio::time::timeout(REPORT_LIMIT, client.report(holdings)).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) if matches!(status.code(), Code::Unimplemented | Code::Internal) => {
                tracing::info!(%status, "the control plane does not accept inventory reports");
                return Ok(());
            }
            Ok(Err(status)) => return Err(status),
            Err(_) => return Err(Status::deadline_exceeded("no response to the inventory report")),
        };
        stop(node, &reply.stop);
        if reply.unconfirmed.is_empty() {
            break;
        }
        confirmed.extend(reply.unconfirmed);
    }
    Ok(())
}

/// Builds a report. SSH keys and user data are included only for the VMs in `confirmed`.
async fn holdings(node: &Node, confirmed: &[String]) -> Result<Holdings, Status> {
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
        let found = roots.iter().flat_map(|(class, pool, root)| {
            let volumes = volumes_in(class, root)
                .into_iter()
                .filter(|held| !root.join(&held.volume_id).join(crate::volumes::INCOMING).exists());
            volumes.map(|held| HeldVolume {
                pool: pool.clone(),
                ..held
            })
        });
        found.collect::<Vec<_>>()
    });
    Ok(Holdings {
        vms,
        volumes: scan.await.map_err(|error| Status::aborted(error.to_string()))?,
        confirmed: confirmed.to_vec(),
    })
}

/// Powers off guests that must not stay on the network. Their disks are kept.
fn stop(node: &Arc<Node>, ids: &[String]) {
    for mut vm in node.vms.assignments() {
        if ids.contains(&vm.vm_id) && vm.power() == Power::On {
            tracing::warn!(
                vm = vm.vm_id,
                "stopping an orphan whose address or network is in use"
            );
            vm.set_power(Power::OffForced);
            if let Err(refused) = crate::supervisor::assign(node, vm) {
                tracing::error!(reason = %chain(&refused), "cannot stop the orphan");
            }
        }
    }
}

/// Lists the volumes in the directory `root`, with their sizes and epochs.
pub(crate) fn volumes_in(class: &str, root: &Path) -> Vec<HeldVolume> {
    let directories = fs::read_dir(root).into_iter().flatten().flatten();
    let held = directories.filter_map(|directory| {
        let path = directory.path();
        let size_bytes = virtual_size(&path.join(DISK))?;
        let note = read_note(&path).ok().flatten();
        Some(HeldVolume {
            volume_id: directory.file_name().into_string().ok()?,
            class: class.to_owned(),
            pool: String::new(),
            size_bytes,
            epoch: note.as_ref().map_or(0, |note| note.epoch),
            opened_by: note.map(|note| note.node).unwrap_or_default(),
        })
    });
    held.collect()
}

/// Reads the virtual size from a qcow2 header. `qemu-img` cannot be used, because a running guest locks the
/// file.
fn virtual_size(file: &Path) -> Option<u64> {
    let mut header = [0; 32];
    File::open(file).ok()?.read_exact(&mut header).ok()?;
    let size = header.last_chunk().filter(|_| header.starts_with(b"QFI\xfb"))?;
    Some(u64::from_be_bytes(*size))
}

#[cfg(test)]
mod tests {
    use hearth_service::fail_points::FailPoints;
    use plasmavmc_client::agent::Volume;

    use super::*;
    use crate::volumes::Volumes;

    const MADE: &str = "00000000-0000-7000-8000-000000000001";
    const NO_FILE_YET: &str = "00000000-0000-7000-8000-000000000002";

    #[tokio::test]
    async fn volumes_are_found_with_their_size_and_epoch() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::new("a".to_owned(), dir.path(), None, FailPoints::here());
        let volume = |id: &str| Volume {
            volume_id: id.to_owned(),
            epoch: 4,
            class: "local".to_owned(),
            size_bytes: 3 << 20,
            ..Volume::default()
        };
        volumes.ready(&volume(MADE), None).await.unwrap();
        volumes.claim(&volume(NO_FILE_YET)).await.unwrap();
        let roots = volumes.roots();
        let found: Vec<_> = roots
            .iter()
            .flat_map(|(class, _, root)| volumes_in(class, root))
            .collect();
        let expected = HeldVolume {
            volume_id: MADE.to_owned(),
            class: "local".to_owned(),
            size_bytes: 3 << 20,
            epoch: 4,
            opened_by: "a".to_owned(),
            pool: String::new(),
        };
        assert_eq!(found, [expected]);
    }

    #[tokio::test]
    async fn a_copy_is_reported_only_once_it_is_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let volume = Volume {
            volume_id: MADE.to_owned(),
            class: "local".to_owned(),
            size_bytes: 1 << 20,
            ..Volume::default()
        };
        let file = node.volumes.ready(&volume, None).await.unwrap().disk.path;
        assert_eq!(holdings(&node, &[]).await.unwrap().volumes.len(), 1);
        fs::write(file.with_file_name(crate::volumes::INCOMING), "").unwrap();
        assert!(holdings(&node, &[]).await.unwrap().volumes.is_empty());
    }

    #[tokio::test]
    async fn keys_and_user_data_are_sent_only_for_a_vm_that_is_being_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let node = crate::vm_tests::node_with_disks(dir.path()).await;
        let mut assignment = crate::vm_tests::wanted(Power::Off);
        let spec = assignment.spec.as_mut().unwrap();
        spec.ssh_keys = vec!["key".to_owned()];
        spec.user_data = "secret".to_owned();
        node.vms.assign(assignment, &node.observations).unwrap();
        for (confirmed, is_withheld) in [("vm-1", false), ("vm-2", true)] {
            let report = holdings(&node, &[confirmed.to_owned()]).await.unwrap();
            let sent = report.vms[0].spec.as_ref().unwrap();
            assert_eq!(sent.ssh_keys.is_empty(), is_withheld);
            assert_eq!(sent.user_data.is_empty(), is_withheld);
        }
    }
}
