//! Identifiers of cluster resources.
//!
//! Each is a newtype around a UUID. Callers generate them as UUIDv7, so that they sort by creation time. They
//! are never reused.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The error returned when a string is not a valid identifier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a {kind} id; it looks like 0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d")]
pub struct IdError {
    text: String,
    kind: &'static str,
}

// The types differ only in name and each needs the same impls, so a macro defines them.
macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Uuid);

        impl $name {
            /// Wraps a UUID that the caller has generated (UUIDv7) or read.
            #[must_use]
            pub const fn from_uuid(uuid: Uuid) -> Self {
                Self(uuid)
            }

            /// Returns the underlying UUID.
            #[must_use]
            pub const fn as_uuid(&self) -> &Uuid {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.as_hyphenated().fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                Uuid::try_parse(text).map(Self).map_err(|_| IdError { text: text.to_owned(), kind: $kind })
            }
        }
    };
}

id_type!(
    /// Identifies an organisation, which owns folders, projects and users.
    OrganisationId,
    "organisation"
);
id_type!(
    /// Identifies a folder, which groups projects within an organisation.
    FolderId,
    "folder"
);
id_type!(
    /// Identifies a project, which owns resources.
    ProjectId,
    "project"
);
id_type!(
    /// Identifies a user, a group, a service account or a workload.
    PrincipalId,
    "principal"
);
id_type!(
    /// Identifies a binding, which grants a role to a principal on a resource.
    BindingId,
    "binding"
);
id_type!(
    /// Identifies a volume, which is a standalone disk.
    VolumeId,
    "volume"
);
id_type!(
    /// Identifies a custom role, which is a named set of permissions.
    RoleId,
    "role"
);
id_type!(
    /// Identifies a deny policy, which applies to a scope and everything below it.
    DenyId,
    "deny"
);
id_type!(
    /// Identifies a virtual machine.
    VmId,
    "vm"
);
id_type!(
    /// Identifies an image that VMs boot from.
    ImageId,
    "image"
);
id_type!(
    /// Identifies a long-running operation.
    OperationId,
    "operation"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips_and_kinds_are_named_in_errors() {
        let text = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
        let id: VmId = text.parse().unwrap();
        assert_eq!(id.to_string(), text);
        assert_eq!(serde_json::to_string(&id).unwrap(), format!("\"{text}\""));
        let error = "x".parse::<VmId>().unwrap_err().to_string();
        assert!(error.starts_with("`x` is not a vm id"), "{error}");
    }
}
