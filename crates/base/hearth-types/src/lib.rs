//! Names, identifiers, error kinds and retry delays shared by every part of Hearth.
//!
//! This crate does not depend on any service, wire format, clock, randomness or I/O. It is meant to stay
//! small: a type belongs here only if at least three services use it.
//!
//! Entry points: [`Name`], the identifiers in [`id`], [`ErrorKind`], [`PageToken`], [`Labels`],
//! [`LabelSelector`], [`Backoff`].
//!
//! Invariants: values are validated on construction and are always valid afterwards; `Display` and `FromStr`
//! are inverses; serde uses the same text as `Display`.

mod backoff;
mod error_kind;
mod error_reason;
pub mod id;
mod labels;
mod list_options;
mod name;
mod page;
mod process_stat;
mod selector;

pub use backoff::Backoff;
pub use error_kind::ErrorKind;
pub use error_reason::ErrorReason;
pub use id::{
    BindingId, DenyId, FolderId, ImageId, OperationId, OrganisationId, PrincipalId, ProjectId, RoleId, VmId,
    VolumeId,
};
pub use labels::{LabelError, Labels, MAX_LABELS};
pub use list_options::ListOptions;
pub use name::{MAX_NAME_LENGTH, Name, NameError};
pub use page::{MAX_PAGE_SIZE, PageToken, PageTokenError};
pub use process_stat::ProcessStat;
pub use selector::{LabelSelector, Requirement, SelectorError};
