//! Group names that are reserved for the roles and group paths of an imported Keycloak realm.

use hearth_service::error::ApiError;
use iam_authn::names::FoldedName;

use crate::errors::invalid;

/// Name prefixes of the groups that represent realm roles and client roles, respectively.
pub(crate) const ROLE_PREFIXES: [&str; 2] = ["role:", "role@"];

pub(crate) fn is_role(name: &str) -> bool {
    ROLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Rejects group names that are reserved for roles and group paths. Otherwise anyone who can create a group
/// in a directory could obtain an application role by choosing its name.
pub(crate) fn refuse_reserved_name(name: &str) -> Result<(), ApiError> {
    let folded = FoldedName::new(name);
    if is_role(folded.as_str()) || folded.as_str().starts_with('/') {
        return Err(invalid(
            "a directory's group cannot begin with `role:`, `role@` or `/`",
        ));
    }
    Ok(())
}
