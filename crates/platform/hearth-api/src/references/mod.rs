//! Lets every request name a resource by its ID. The middleware replaces each ID in the path, the query and the
//! JSON body with the resource's name. Handlers, permission checks, audit records and the locks of conditional
//! updates thus see only names.
//!
//! The middleware resolves projects itself. A service lists its other kinds with [`crate::Api::references`].
//!
//! Invariants:
//! - An ID that is unknown, or whose resource the caller may not see, stays as it is. The handler then reports
//!   that nothing has this name, so both cases look the same.
//! - A resource whose name looks like an ID is still found by that name.
//! - A retry with an idempotency key is compared with the first request as both were sent. The resource may
//!   have been renamed or deleted in between.

mod named_ids;
mod plan;
mod resolution;

use std::collections::BTreeMap;
use std::fmt;

use futures::future::BoxFuture;
use hearth_service::error::ApiError;
use iam_client::{Actor, ProjectRef};
use uuid::Uuid;

pub use self::named_ids::{NamedIds, is_meant};
pub(crate) use self::plan::{ReferencePlan, plan};
pub use self::resolution::request_digest;
pub(crate) use self::resolution::{Resolution, original_uri};

/// A kind of resource that has both a name and an ID, and the places in which requests name one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    pub name: &'static str,
    /// The path segment that precedes a reference, such as `vms`.
    pub collection: Option<&'static str>,
    /// The query parameters and the fields of request bodies that hold a reference, or a list of them.
    /// `PARENT.FIELD` means the field only within that other field.
    pub fields: &'static [&'static str],
}

pub(crate) const PROJECT: Kind = Kind {
    name: "project",
    collection: Some("projects"),
    fields: &["project", "projects", "trusted_projects"],
};

/// Text in a request that may name a resource by its ID.
#[derive(Debug)]
pub struct Reference<'a> {
    pub kind: Kind,
    /// An ID, or a path such as `user/ID` that contains one.
    pub text: &'a str,
    pub caller: &'a Actor,
    /// The project in the request's path, if the caller may see it.
    pub project: Option<&'a ProjectRef>,
    names: &'a BTreeMap<&'static str, String>,
}

impl Reference<'_> {
    /// Returns the name of the last resource of another kind that the request has named, such as the VM of a
    /// snapshot. That kind must be listed before this reference's.
    #[must_use]
    pub fn parent(&self, kind: Kind) -> Option<&str> {
        self.names.get(kind.name).map(String::as_str)
    }
}

/// Looks up the resources of a service by their IDs.
pub trait Resolver: Send + Sync {
    /// Returns the text that names the same resource by its name. Returns `None` if there is no such resource,
    /// if the caller may not learn its name, or if the reference is already the name of a resource.
    fn name_of<'a>(&'a self, reference: &'a Reference<'a>)
    -> BoxFuture<'a, Result<Option<String>, ApiError>>;
}

impl fmt::Debug for dyn Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

/// Makes a service's resolver from its state, which may be the copy for a dry run.
pub type MakeResolver<S> = fn(&S) -> Box<dyn Resolver>;

/// Parses an ID in the form that responses have. Other forms of a UUID could be ordinary names.
#[must_use]
pub fn parse_id(text: &str) -> Option<Uuid> {
    let id = text.parse::<uuid::fmt::Hyphenated>().ok()?;
    Some(id.into_uuid())
}
