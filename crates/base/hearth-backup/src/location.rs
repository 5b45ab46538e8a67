//! Operations on a repository that do not need its passphrase.

use std::collections::BTreeSet;

use crate::error::{BackupError, Result};
use crate::key_file::{KEY_FILE, KeyFile};
use crate::store::{DATA_PREFIXES, Location, Object, Store};

async fn list_data_objects(store: &Store) -> Result<Vec<Object>> {
    let mut data_objects = Vec::new();
    for prefix in DATA_PREFIXES {
        data_objects.extend(store.list(prefix).await?);
    }
    data_objects.retain(|object| !object.is_temporary());
    Ok(data_objects)
}

impl Location {
    /// Returns the id of the repository at this location, or `None` if there is none.
    #[hearth_service::boxed]
    pub async fn repository_id(&self) -> Result<Option<String>> {
        let Some(bytes) = Store::new(self)?.get(KEY_FILE).await? else {
            return Ok(None);
        };
        let key_file = KeyFile::decode(&bytes, &self.to_string())?;
        Ok(Some(key_file.id))
    }

    /// Returns the total size of the backup data at this location.
    #[hearth_service::boxed]
    pub async fn size_bytes(&self) -> Result<u64> {
        let objects = list_data_objects(&Store::new(self)?).await?;
        Ok(objects.iter().map(|object| object.size_bytes).sum())
    }

    /// Prevents systemd-tmpfiles from deleting the current and future files of a repository below `/var/tmp`
    /// because of their age.
    #[hearth_service::boxed]
    pub async fn exempt_from_cleaning(&self) -> Result<()> {
        Store::new(self)?.exempt_from_cleaning().await
    }

    /// Copies the repository to `destination`. No process may write to the repository meanwhile. Objects that
    /// already exist at the destination are skipped, so calling this again resumes an interrupted copy.
    #[hearth_service::boxed]
    pub async fn copy_to(&self, destination: &Self) -> Result<()> {
        let from = Store::new(self)?;
        let to = Store::new(destination)?;
        let source_is_gone = || BackupError::NoRepository(self.to_string());

        // The key file goes first.
        let key_file = from.get(KEY_FILE).await?.ok_or_else(source_is_gone)?;
        if let Some(destination_id) = destination.repository_id().await? {
            let source_id = KeyFile::decode(&key_file, &self.to_string())?.id;
            if destination_id != source_id {
                return Err(BackupError::Invalid(format!(
                    "{destination} holds another repository"
                )));
            }
            // An earlier copy is being resumed. The passphrase may have changed since then.
            to.put(KEY_FILE, key_file).await?;
        } else {
            to.create(key_file).await?;
        }

        // Chunks are listed before manifests, so an interrupted copy leaves no backup with missing chunks.
        let already_copied: BTreeSet<String> = list_data_objects(&to)
            .await?
            .into_iter()
            .map(|object| object.name)
            .collect();
        for Object { name, .. } in list_data_objects(&from).await? {
            if !already_copied.contains(&name) {
                let contents = from.get(&name).await?.ok_or_else(source_is_gone)?;
                to.put(&name, contents).await?;
            }
        }
        Ok(())
    }
}
