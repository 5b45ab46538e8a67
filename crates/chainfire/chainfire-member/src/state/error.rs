//! Errors from reading and writing the stored state.

use kv_engine::EngineError;

#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("the stored record of {what} cannot be read")]
    Record { what: String },
    #[error(
        "the state was written by a newer release (layout {found}, this one supports {known}); upgrade this member"
    )]
    Layout { found: u32, known: u32 },
}

pub(crate) fn unreadable(what: impl Into<String>) -> StorageError {
    StorageError::Record { what: what.into() }
}
