//! Custom roles, role bindings and deny policies, with indexes that find the ones relevant to a request.
//!
//! Each record is compiled to its Cedar form when it is inserted, so that a decision does not have to parse
//! it. A scope, such as a project or folder, is a [`Node`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cedar_policy::{Policy, Template};
use hearth_types::{BindingId, DenyId, Name, RoleId};

use crate::engine;
use crate::{Binding, Cap, CustomRole, Deny, Node, Role, RoleRef, Subject, World, action};

/// The policy records of a [`World`], each stored with its compiled Cedar form.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    roles: BTreeMap<RoleId, Arc<RoleEntry>>,
    bindings: BTreeMap<BindingId, Arc<BindingEntry>>,
    /// Binding IDs by subject, then by scope. The subject comes first, so that a caller without bindings
    /// costs only one lookup for itself and one for each of its groups.
    bindings_by_subject: HashMap<Subject, BTreeMap<Node, BTreeSet<BindingId>>>,
    denies: BTreeMap<DenyId, Arc<DenyEntry>>,
    denies_by_scope: HashMap<Node, BTreeSet<DenyId>>,
    /// Fully qualified permission names, by the application that defines them.
    pub(crate) applications: BTreeMap<String, Arc<BTreeSet<String>>>,
}

#[derive(Debug)]
pub(crate) struct RoleEntry {
    pub(crate) role: CustomRole,
    pub(crate) template: Template,
}

#[derive(Debug)]
pub(crate) struct BindingEntry {
    pub(crate) binding: Binding,
    /// The compiled policy of a conditional binding. Unconditional bindings use their role's template, which
    /// has no slot for a condition.
    pub(crate) policy: Option<Policy>,
}

#[derive(Debug)]
pub(crate) struct DenyEntry {
    pub(crate) deny: Deny,
    pub(crate) policy: Policy,
}

impl World {
    /// Adds or replaces a custom role. The change applies to all existing bindings of the role.
    pub fn put_role(&mut self, id: RoleId, role: CustomRole) {
        let Some(template) = engine::compile_role(id) else {
            // The template's text is fixed except for the ID, so this is a bug. The missing role grants
            // nothing.
            return;
        };
        self.policies
            .roles
            .insert(id, Arc::new(RoleEntry { role, template }));
    }

    /// Removes a custom role. Its bindings remain but grant nothing.
    pub fn remove_role(&mut self, id: RoleId) {
        self.policies.roles.remove(&id);
    }

    /// Adds or replaces a binding. A binding whose condition fails [`crate::Condition::check`] is dropped, so
    /// it grants nothing.
    pub fn put_binding(&mut self, binding: Binding) {
        self.remove_binding(binding.id);
        let mut policy = None;
        if let Some(condition) = &binding.condition {
            let Some(compiled) = engine::compile_binding(&binding, condition) else {
                return;
            };
            policy = Some(compiled);
        }
        self.policies
            .bindings_by_subject
            .entry(binding.subject.clone())
            .or_default()
            .entry(binding.node)
            .or_default()
            .insert(binding.id);
        self.policies
            .bindings
            .insert(binding.id, Arc::new(BindingEntry { binding, policy }));
    }

    pub fn remove_binding(&mut self, id: BindingId) {
        let Some(old) = self.policies.bindings.remove(&id) else {
            return;
        };
        // Remove the ID from the index, and then any level of the index that has become empty.
        let Some(by_scope) = self.policies.bindings_by_subject.get_mut(&old.binding.subject) else {
            return;
        };
        if let Some(ids) = by_scope.get_mut(&old.binding.node) {
            ids.remove(&id);
            if ids.is_empty() {
                by_scope.remove(&old.binding.node);
            }
        }
        if by_scope.is_empty() {
            self.policies.bindings_by_subject.remove(&old.binding.subject);
        }
    }

    /// Adds or replaces a deny policy. If its `unless` condition fails [`crate::Condition::check`], the
    /// policy denies unconditionally.
    pub fn put_deny(&mut self, deny: Deny) {
        self.remove_deny(deny.id);
        let policy = engine::compile_deny(&deny);
        self.policies
            .denies_by_scope
            .entry(deny.node)
            .or_default()
            .insert(deny.id);
        self.policies
            .denies
            .insert(deny.id, Arc::new(DenyEntry { deny, policy }));
    }

    pub fn remove_deny(&mut self, id: DenyId) {
        let Some(old) = self.policies.denies.remove(&id) else {
            return;
        };
        if let Some(ids) = self.policies.denies_by_scope.get_mut(&old.deny.node) {
            ids.remove(&id);
            if ids.is_empty() {
                self.policies.denies_by_scope.remove(&old.deny.node);
            }
        }
    }

    /// Returns the bindings of any of `subjects` on any of `nodes` whose role includes `action`.
    pub(crate) fn bindings_granting<'a>(
        &'a self,
        subjects: &'a [Subject],
        nodes: &'a [Node],
        action: &'a str,
    ) -> impl Iterator<Item = &'a Arc<BindingEntry>> + 'a {
        self.applicable_bindings(subjects, nodes)
            .filter(move |entry| self.role_has(entry.binding.role, action))
    }

    /// Returns the bindings of any of `subjects` on any of `nodes`, regardless of their role.
    pub(crate) fn applicable_bindings<'a>(
        &'a self,
        subjects: &'a [Subject],
        nodes: &'a [Node],
    ) -> impl Iterator<Item = &'a Arc<BindingEntry>> + 'a {
        subjects
            .iter()
            .filter_map(|subject| self.policies.bindings_by_subject.get(subject))
            .flat_map(move |by_scope| nodes.iter().filter_map(|node| by_scope.get(node)))
            .flatten()
            .filter_map(|id| self.policies.bindings.get(id))
    }

    /// Returns the deny policies on any of `nodes` that cover `action`.
    pub(crate) fn denies_covering<'a>(
        &'a self,
        nodes: &'a [Node],
        action: &'a str,
    ) -> impl Iterator<Item = &'a Arc<DenyEntry>> + 'a {
        nodes
            .iter()
            .filter_map(|node| self.policies.denies_by_scope.get(node))
            .flatten()
            .filter_map(|id| self.policies.denies.get(id))
            .filter(move |entry| entry.deny.covers(action))
    }

    pub(crate) fn role_entry(&self, id: RoleId) -> Option<&RoleEntry> {
        self.policies.roles.get(&id).map(Arc::as_ref)
    }

    #[cfg(test)]
    pub(crate) fn binding_entries(&self) -> impl Iterator<Item = &BindingEntry> {
        self.policies.bindings.values().map(Arc::as_ref)
    }

    #[cfg(test)]
    pub(crate) fn deny_entries(&self) -> impl Iterator<Item = &DenyEntry> {
        self.policies.denies.values().map(Arc::as_ref)
    }

    /// Returns whether `role` grants the permission `name`. A deleted custom role grants nothing.
    #[must_use]
    pub fn role_has(&self, role: RoleRef, name: &str) -> bool {
        match role {
            RoleRef::BuiltIn(role) => match action(name) {
                Some(action) => action.min_role <= role,
                // Of the built-in roles, only `admin` has the permissions that applications define.
                None => role == Role::Admin && self.is_application_action(name),
            },
            RoleRef::Custom(id) => self.role(id).is_some_and(|role| {
                // A role may still list a permission that its application no longer defines.
                role.actions.contains(name)
                    || (role.application_actions.contains(name) && self.is_application_action(name))
            }),
        }
    }

    /// Returns the permissions that `role` grants.
    #[must_use]
    pub fn role_actions(&self, role: RoleRef) -> Vec<&str> {
        match role {
            RoleRef::BuiltIn(Role::Admin) => self.action_names().collect(),
            RoleRef::BuiltIn(role) => role.actions().map(|action| action.name).collect(),
            RoleRef::Custom(id) => self.custom_role_actions(id),
        }
    }

    fn custom_role_actions(&self, id: RoleId) -> Vec<&str> {
        let Some(role) = self.role(id) else {
            return Vec::new();
        };
        let mut names: Vec<&str> = role
            .application_actions
            .iter()
            .map(String::as_str)
            .filter(|name| self.is_application_action(name))
            .collect();
        for &built_in in &role.actions {
            names.push(built_in);
        }
        names
    }

    /// Returns whether `cap`, a limit of one role on one scope, allows `action` on a target scope. `chain` is
    /// that target followed by its ancestors.
    pub(crate) fn cap_allows(&self, cap: &Cap, action: &str, chain: &[Node]) -> bool {
        chain.contains(&cap.node) && self.role_has(cap.role, action)
    }

    #[must_use]
    pub fn role(&self, id: RoleId) -> Option<&CustomRole> {
        self.role_entry(id).map(|entry| &entry.role)
    }

    /// Returns all custom roles, oldest first.
    pub fn roles(&self) -> impl Iterator<Item = (RoleId, &CustomRole)> {
        self.policies.roles.iter().map(|(id, entry)| (*id, &entry.role))
    }

    #[must_use]
    pub fn role_by_name(&self, name: &Name) -> Option<(RoleId, &CustomRole)> {
        self.roles().find(|(_, role)| &role.name == name)
    }

    #[must_use]
    pub fn binding(&self, id: BindingId) -> Option<&Binding> {
        self.policies.bindings.get(&id).map(|entry| &entry.binding)
    }

    /// Returns all bindings, oldest first.
    pub fn bindings(&self) -> impl Iterator<Item = &Binding> {
        self.policies.bindings.values().map(|entry| &entry.binding)
    }

    /// Returns the bindings of any of `subjects`, in all scopes.
    pub fn bindings_of<'a>(&'a self, subjects: &'a [Subject]) -> impl Iterator<Item = &'a Binding> + 'a {
        subjects
            .iter()
            .filter_map(|subject| self.policies.bindings_by_subject.get(subject))
            .flat_map(BTreeMap::values)
            .flatten()
            .filter_map(|id| self.binding(*id))
    }

    #[must_use]
    pub fn deny(&self, id: DenyId) -> Option<&Deny> {
        self.policies.denies.get(&id).map(|entry| &entry.deny)
    }

    /// Returns all deny policies, oldest first.
    pub fn denies(&self) -> impl Iterator<Item = &Deny> {
        self.policies.denies.values().map(|entry| &entry.deny)
    }

    #[must_use]
    pub fn has_denies(&self) -> bool {
        !self.policies.denies.is_empty()
    }
}

#[cfg(test)]
impl World {
    /// Adds a binding whose condition raises a Cedar evaluation error. No user-written condition can do that.
    pub(crate) fn put_failing_binding(&mut self, mut binding: Binding) {
        // An empty condition makes `put_binding` compile a policy, whose text is then extended.
        binding.condition = Some(crate::Condition::default());
        let id = binding.id;
        self.put_binding(binding);
        if let Some(entry) = self.policies.bindings.get_mut(&id) {
            let text = entry.policy.as_ref().map(ToString::to_string).unwrap_or_default();
            let policy = with_failing_condition(&text, &format!("binding/{id}"));
            *entry = Arc::new(BindingEntry {
                binding: entry.binding.clone(),
                policy,
            });
        }
    }

    /// Adds a deny policy whose condition raises a Cedar evaluation error.
    pub(crate) fn put_failing_deny(&mut self, mut deny: Deny) {
        deny.unless = Some(crate::Condition::default());
        let id = deny.id;
        self.put_deny(deny);
        if let Some(entry) = self.policies.denies.get_mut(&id) {
            let text = entry.policy.to_string();
            if let Some(policy) = with_failing_condition(&text, &format!("deny/{id}")) {
                *entry = Arc::new(DenyEntry {
                    deny: entry.deny.clone(),
                    policy,
                });
            }
        }
    }
}

/// Appends a clause that reads a missing context attribute to the policy `text`, so that evaluating it fails.
#[cfg(test)]
fn with_failing_condition(text: &str, id: &str) -> Option<Policy> {
    let text = text.trim_end().trim_end_matches(';');
    let text = format!("{text} when {{ context.nothing == 1 }};");
    Policy::parse(Some(cedar_policy::PolicyId::new(id)), text).ok()
}
