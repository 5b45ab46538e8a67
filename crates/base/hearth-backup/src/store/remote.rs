//! A directory on another machine. That machine runs each [`ObjectRequest`] with [`serve_directory`], and a
//! [`RemoteDirectory`] carries the requests there.

use std::fmt;
use std::path::{Component, Path};
use std::sync::Arc;

use futures::future::BoxFuture;

use super::directory::Directory;
use super::{MAX_OBJECT_BYTES, Object, too_large};
use crate::error::{BackupError, Result};

/// An operation on an object, or on a prefix that ends with `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectRequest {
    Get,
    Put(Vec<u8>),
    Delete,
    /// Lists all objects below the prefix.
    List,
    /// Lists the directories directly below the prefix.
    ListDirectories,
}

/// The result of an [`ObjectRequest`]. Any other failure is an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectResponse {
    /// The object's contents, or a listing. Empty for a write or a deletion.
    Body(Vec<u8>),
    Absent,
    /// The object exceeds the size limit, so it is damaged.
    TooLarge,
    /// The disk reports an I/O error for the object.
    Unreadable,
}

/// Carries requests to the machine that has the directory.
pub trait Transport: fmt::Debug + Send + Sync {
    fn send<'a>(&'a self, name: &'a str, request: ObjectRequest) -> BoxFuture<'a, Result<ObjectResponse>>;
}

/// A repository's directory on another machine.
#[derive(Clone, Debug)]
pub struct RemoteDirectory {
    /// Names the directory in messages.
    pub description: String,
    pub transport: Arc<dyn Transport>,
}

impl PartialEq for RemoteDirectory {
    fn eq(&self, other: &Self) -> bool {
        self.description == other.description
    }
}

impl Eq for RemoteDirectory {}

impl RemoteDirectory {
    /// The largest body of a request.
    pub const MAX_REQUEST_BYTES: u64 = MAX_OBJECT_BYTES;

    pub(super) async fn call(&self, name: &str, request: ObjectRequest) -> Result<Option<Vec<u8>>> {
        match self.transport.send(name, request).await? {
            ObjectResponse::Body(body) => Ok(Some(body)),
            ObjectResponse::Absent => Ok(None),
            ObjectResponse::TooLarge => Err(too_large(name)),
            ObjectResponse::Unreadable => Err(BackupError::Unreadable {
                object: name.to_owned(),
            }),
        }
    }

    /// Garbage collection trusts a listing to be complete, so an absent one is an error, not an empty list.
    async fn listing<T: serde::de::DeserializeOwned>(
        &self,
        prefix: &str,
        request: ObjectRequest,
    ) -> Result<T> {
        let body = self.call(prefix, request).await?.unwrap_or_default();
        serde_json::from_slice(&body).map_err(BackupError::internal)
    }

    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<Object>> {
        let entries: Vec<(String, u64)> = self.listing(prefix, ObjectRequest::List).await?;
        let objects = entries
            .into_iter()
            .map(|(name, size_bytes)| Object { name, size_bytes });
        Ok(objects.collect())
    }

    pub(super) async fn directories(&self, prefix: &str) -> Result<Vec<String>> {
        self.listing(prefix, ObjectRequest::ListDirectories).await
    }
}

fn check_stays_inside(name: &str) -> Result<()> {
    let mut components = Path::new(name).components();
    if !name.is_empty() && components.all(|component| matches!(component, Component::Normal(_))) {
        return Ok(());
    }
    Err(BackupError::Invalid(format!(
        "`{name:.100}` is not the name of an object"
    )))
}

/// Runs another machine's request on the repository in `directory`.
///
/// # Errors
/// Fails if `name` leads out of the directory, or the operation fails.
pub async fn serve_directory(directory: &Path, name: &str, request: ObjectRequest) -> Result<ObjectResponse> {
    check_stays_inside(name)?;
    let directory = Directory::new(directory)?;
    let result = directory.run(name, move |directory, name| apply(directory, name, request));
    match result.await {
        Err(BackupError::Damaged { .. }) => Ok(ObjectResponse::TooLarge),
        Err(BackupError::Unreadable { .. }) => Ok(ObjectResponse::Unreadable),
        other => other,
    }
}

fn apply(directory: &Directory, name: &str, request: ObjectRequest) -> Result<ObjectResponse> {
    let body = match request {
        ObjectRequest::Get => match directory.get(name)? {
            Some(contents) => contents,
            None => return Ok(ObjectResponse::Absent),
        },
        ObjectRequest::Put(contents) => {
            directory.put(name, &contents)?;
            Vec::new()
        }
        ObjectRequest::Delete => {
            directory.delete(name)?;
            Vec::new()
        }
        ObjectRequest::List => {
            let objects = directory.list(name)?.into_iter();
            let entries: Vec<_> = objects.map(|object| (object.name, object.size_bytes)).collect();
            serde_json::to_vec(&entries).map_err(BackupError::internal)?
        }
        ObjectRequest::ListDirectories => {
            serde_json::to_vec(&directory.directories(name)?).map_err(BackupError::internal)?
        }
    };
    Ok(ObjectResponse::Body(body))
}

#[cfg(test)]
mod guard_tests {
    use super::*;

    #[tokio::test]
    async fn a_request_reaches_only_files_inside_the_directory() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("repository");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("inside"), "in").unwrap();
        let outside = parent.path().join("outside");
        std::fs::write(&outside, "out").unwrap();

        let inside = serve_directory(&directory, "inside", ObjectRequest::Get).await;
        assert_eq!(inside.unwrap(), ObjectResponse::Body(b"in".to_vec()));
        for name in ["../outside", "a/../../outside", outside.to_str().unwrap(), ""] {
            for request in [ObjectRequest::Get, ObjectRequest::Delete, ObjectRequest::List] {
                let error = serve_directory(&directory, name, request).await.unwrap_err();
                assert!(matches!(error, BackupError::Invalid(_)), "{name}: {error}");
            }
        }
        assert!(outside.exists());
    }
}
