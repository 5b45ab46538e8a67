//! Permissions that applications define for themselves, named `APPLICATION.TYPE.VERB`.
//!
//! The built-in role `admin` has all of these permissions, and a custom role has those that it lists. Only
//! the applications check them; Hearth's own services never do.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::{ACTIONS, World};

/// Whether `name` is the service prefix of a built-in permission. An application cannot use such a name.
#[must_use]
pub fn is_service_name(name: &str) -> bool {
    ACTIONS
        .iter()
        .any(|action| action.name.split('.').next() == Some(name))
}

impl World {
    /// Defines or replaces an application's permissions, given as `TYPE.VERB`. An empty list removes the
    /// application.
    pub fn put_application<'a>(&mut self, name: &str, actions: impl IntoIterator<Item = &'a String>) {
        let qualified = actions.into_iter().map(|action| format!("{name}.{action}"));
        // An application cannot redefine a built-in permission.
        let actions: BTreeSet<String> = qualified
            .filter(|full_name| crate::action(full_name).is_none())
            .collect();
        if actions.is_empty() {
            self.policies.applications.remove(name);
        } else {
            self.policies
                .applications
                .insert(name.to_owned(), Arc::new(actions));
        }
    }

    /// Whether an application defines this permission.
    #[must_use]
    pub fn is_application_action(&self, name: &str) -> bool {
        let application = name.split('.').next().unwrap_or_default();
        let actions = self.policies.applications.get(application);
        actions.is_some_and(|actions| actions.contains(name))
    }

    /// Returns the names of the built-in permissions, followed by those of the applications.
    pub fn action_names(&self) -> impl Iterator<Item = &str> {
        let application_actions = self
            .policies
            .applications
            .values()
            .flat_map(|actions| actions.iter());
        let built_in = ACTIONS.iter().map(|action| action.name);
        built_in.chain(application_actions.map(String::as_str))
    }
}
