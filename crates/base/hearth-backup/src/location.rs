//! What can be done with a repository without its passphrase.

use std::collections::BTreeSet;

use crate::error::{BackupError, Result};
use crate::key_file::{KEY_FILE, KeyFile};
use crate::store::{DATA_PREFIXES, Location, Object, Store};

async fn objects(store: &Store) -> Result<Vec<Object>> {
    let mut all = Vec::new();
    for prefix in DATA_PREFIXES {
        all.extend(store.list(prefix).await?);
    }
    all.retain(|object| !object.is_temporary());
    Ok(all)
}

impl Location {
    /// The id of the repository that is here, if any.
    #[hearth_service::boxed]
    pub async fn repository_id(&self) -> Result<Option<String>> {
        let bytes = Store::new(self)?.get(KEY_FILE).await?;
        bytes
            .map(|bytes| Ok(KeyFile::decode(&bytes, &self.to_string())?.id))
            .transpose()
    }

    /// The size of the backups here.
    #[hearth_service::boxed]
    pub async fn size_bytes(&self) -> Result<u64> {
        Ok(objects(&Store::new(self)?)
            .await?
            .iter()
            .map(|object| object.size_bytes)
            .sum())
    }

    /// Keeps systemd-tmpfiles from deleting the present and future files of a repository below `/var/tmp` for their age.
    #[hearth_service::boxed]
    pub async fn exempt_from_cleaning(&self) -> Result<()> {
        Store::new(self)?.exempt_from_cleaning().await
    }

    /// Copies the repository, which nobody may be writing to. Continues an interrupted copy.
    #[hearth_service::boxed]
    pub async fn copy_to(&self, destination: &Self) -> Result<()> {
        let from = Store::new(self)?;
        let to = Store::new(destination)?;
        let missing = || BackupError::NoRepository(self.to_string());
        let key_file = from.get(KEY_FILE).await?.ok_or_else(missing)?;
        match destination.repository_id().await? {
            None => to.create(key_file).await?,
            Some(id) if id == KeyFile::decode(&key_file, &self.to_string())?.id => {
                to.put(KEY_FILE, key_file).await?
            }
            Some(_) => {
                return Err(BackupError::Invalid(format!(
                    "{destination} holds another repository"
                )));
            }
        }
        let copied: BTreeSet<String> = objects(&to)
            .await?
            .into_iter()
            .map(|object| object.name)
            .collect();
        for Object { name, .. } in objects(&from).await? {
            if !copied.contains(&name) {
                to.put(&name, from.get(&name).await?.ok_or_else(missing)?).await?;
            }
        }
        Ok(())
    }
}
