//! Backups of a running guest's disks. Each leaves a dirty bitmap of its name, from which the next one knows what to copy.
//!
//! The bitmap before is kept as well, since a backup may be lost on its way. Bitmaps end with the process: the first backup after a start
//! or a migration is a full one.

use std::fs::File;
use std::time::Duration;

use serde_json::json;

use super::disk::qemu_img;
use super::machine::KvmMachine;
use crate::folders::remove_file;
use crate::{BackupSpec, HypervisorError};

/// In the machine's folder, while it is made.
pub(super) const FILE: &str = "backup.qcow2";
/// The job, and the node that it writes to.
const BACKUP: &str = "backup";
/// How long writing the name of the backing file may take.
const HEADER_LIMIT: Duration = Duration::from_secs(30);

fn is_name(text: &str) -> bool {
    (1..=200).contains(&text.len())
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b))
}

impl KvmMachine {
    pub(super) async fn tend_backup(&mut self, spec: &BackupSpec) -> Result<Option<File>, HypervisorError> {
        let outcome = match self.backup.clone() {
            Some((name, backing)) if name == spec.name => self.finish_backup(backing).await,
            _ => self.begin_backup(spec).await.map(|()| None),
        };
        if !matches!(outcome, Ok(None)) {
            self.clear_backup().await?;
        }
        outcome
    }

    pub(super) async fn clear_backup(&mut self) -> Result<(), HypervisorError> {
        self.backup = None;
        self.clear_job(BACKUP, BACKUP).await?;
        remove_file(&self.folder().join(FILE))
    }

    async fn begin_backup(&mut self, spec: &BackupSpec) -> Result<(), HypervisorError> {
        if !is_name(&spec.name) {
            return Err(HypervisorError::Invalid(
                "a backup name must be 1 to 200 letters, digits, `-` and `.`".to_owned(),
            ));
        }
        self.clear_backup().await?;
        let boot = self.spec().boot_volume.as_ref().map(|volume| &volume.id);
        let volume = spec.volume.as_ref().or(boot).cloned();
        self.cancel_merges().await?;
        let disk = self.active_name(volume.as_ref()).await?;
        let node = self.node(&disk).await?.unwrap_or_default();
        let size_bytes = node["image"]["virtual-size"].as_u64();
        let size_bytes = size_bytes
            .ok_or_else(|| HypervisorError::Invalid("the guest does not have that disk".to_owned()))?;
        let mut job = json!({ "job-id": BACKUP, "device": disk, "target": BACKUP, "sync": "full", "auto-dismiss": false });
        let mut backing = None;
        for name in node["dirty-bitmaps"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|bitmap| bitmap["name"].as_str())
            .filter(|name| !name.starts_with(super::export::CHECKPOINT))
        {
            if spec.since.as_deref() == Some(name) {
                backing = Some(name.to_owned());
                (job["sync"], job["bitmap"]) = ("bitmap".into(), name.into());
                job["bitmap-mode"] = "never".into();
            } else {
                self.ask("block-dirty-bitmap-remove", json!({ "node": disk, "name": name }))
                    .await?;
            }
        }
        let data_bytes = match backing {
            Some(_) => 0,
            None => self.largest_layer_bytes(&disk).await?,
        };
        self.prepare_copy(BACKUP, &self.folder().join(FILE), size_bytes, data_bytes)
            .await?;
        self.ask(
            "blockdev-add",
            json!({ "driver": "qcow2", "node-name": BACKUP, "file": { "driver": "file", "filename": self.folder().join(FILE) } }),
        )
        .await?;
        let at_once = json!([
            { "type": "block-dirty-bitmap-add", "data": { "node": disk, "name": spec.name } },
            { "type": "blockdev-backup", "data": job },
        ]);
        self.ask("transaction", json!({ "actions": at_once })).await?;
        self.backup = Some((spec.name.clone(), backing));
        Ok(())
    }

    async fn finish_backup(&mut self, backing: Option<String>) -> Result<Option<File>, HypervisorError> {
        if !self.job_is_done(BACKUP, BACKUP).await? {
            return Ok(None);
        }
        let path = self.folder().join(FILE);
        if let Some(backing) = backing {
            let words = ["rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", &backing].map(AsRef::as_ref);
            qemu_img(&[&words[..], &[path.as_os_str()]].concat(), HEADER_LIMIT).await?;
        }
        File::open(&path)
            .map(Some)
            .map_err(HypervisorError::io("open", &path))
    }
}
