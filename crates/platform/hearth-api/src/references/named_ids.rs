//! Remembers which resources a request has named by ID, because a name can mean another resource later.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Kind;

tokio::task_local! {
    static CURRENT: NamedIds;
}

/// The IDs that names have replaced in one request, by `KIND/NAME`. A request that runs after its handler has
/// returned must be stored with them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NamedIds(BTreeMap<String, Uuid>);

impl NamedIds {
    /// Returns those of the current request.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Runs `work`, in which [`is_meant`] then checks against these IDs.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    pub(super) fn insert(&mut self, kind: Kind, name: &str, id: Uuid) {
        self.0.insert(key(kind, name), id);
    }
}

fn key(kind: Kind, name: &str) -> String {
    format!("{}/{name}", kind.name)
}

/// Returns whether the current request means the resource `id` by `name`. It does not if it has named another
/// resource of that name by ID.
#[must_use]
pub fn is_meant(kind: Kind, name: &str, id: &Uuid) -> bool {
    let named_id = CURRENT.try_with(|current| current.0.get(&key(kind, name)).copied());
    named_id.ok().flatten().is_none_or(|named_id| named_id == *id)
}
