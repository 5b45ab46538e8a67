//! The settings of an external identity provider: validation and display.
//!
//! A group mapping makes the users of a group at the provider members of a local group. Automatic linking
//! ties a new external identity to the existing user with the same email address or external ID.

use hearth_service::error::ApiError;
use hearth_types::{BindingId, PrincipalId};
use iam_authz::{Binding, Change, Node, Role, Subject};
use iam_client::wire::{GroupMapping, ProviderSettings};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::claims::DEFAULT_GROUPS_CLAIM;
use crate::errors::{invalid, no_such};
use crate::policy::checks::{authorize_change, refuse_escalation};
use crate::policy::paths::find_group;
use crate::store::RESTRICTED_VERSION;
use crate::store::trust_records::ProviderRecord;

/// Limited because all of a user's membership changes must fit into one transaction.
const MAX_MAPPINGS: usize = 50;
/// Maximum number of `acr` (authentication context class) values, and of extra scopes.
const MAX_VALUES: usize = 20;
const MAX_TEXT_BYTES: usize = 255;

fn check_text(text: &str, what: &str) -> Result<(), ApiError> {
    if text.is_empty() || text.len() > MAX_TEXT_BYTES || text.contains(char::is_control) {
        return Err(invalid(format!(
            "{what} must have 1 to {MAX_TEXT_BYTES} bytes and no control characters"
        )));
    }
    Ok(())
}

fn checked_words(words: &[String], what: &str) -> Result<Vec<String>, ApiError> {
    if words.len() > MAX_VALUES || words.iter().any(|word| word.contains(' ')) {
        return Err(invalid(format!(
            "give at most {MAX_VALUES} {what}, each without spaces"
        )));
    }
    words.iter().try_for_each(|word| check_text(word, what))?;
    Ok(words.to_vec())
}

/// Resolves the group of a mapping. The provider can add any user to the group, so the caller must be allowed
/// to do the same.
fn mapped_group(context: &OpContext, snapshot: &Snapshot, name: &str) -> Result<PrincipalId, ApiError> {
    context.check("iam.group.update", &Node::Root.as_resource())?;
    let (id, group) = find_group(snapshot, name).ok_or_else(|| no_such("group", name))?;
    let mut group = group.clone();
    // Authorize a hypothetical new member. The change is never stored.
    group.members.push(placeholder_subject());
    authorize_change(context, snapshot, &Change::PutGroup(id, group), ApiError::from)?;
    Ok(id)
}

/// Returns a subject that stands for an arbitrary user in permission checks. No deny policy names it.
fn placeholder_subject() -> Subject {
    Subject::Workload("anybody".to_owned())
}

/// Checks that the caller may enable automatic linking. It lets the provider sign in as any user, so the
/// caller must hold every permission that a user could have. That is the case if the caller could grant the
/// admin role on the root. The binding is never stored.
fn check_automatic_links(context: &OpContext, snapshot: &Snapshot) -> Result<(), ApiError> {
    let root_admin_binding = Binding {
        id: BindingId::from_uuid(Uuid::nil()),
        subject: placeholder_subject(),
        role: Role::Admin.into(),
        node: Node::Root,
        condition: None,
    };
    refuse_escalation(context, snapshot, &Change::PutBinding(root_admin_binding))
}

impl ProviderRecord {
    /// Validates and applies the fields that are set in `settings`.
    pub(super) fn apply(
        &mut self,
        context: &OpContext,
        snapshot: &Snapshot,
        settings: &ProviderSettings,
    ) -> Result<(), ApiError> {
        let rules = &mut self.rules;
        self.trust_mfa = settings.trust_mfa.unwrap_or(self.trust_mfa);
        rules.link_by_email = settings.link_by_email.unwrap_or(rules.link_by_email);
        rules.trust_email = settings.trust_email.unwrap_or(rules.trust_email);

        // Automatic linking.
        if let Some(claim) = &settings.external_id_claim {
            if claim.is_empty() {
                // An empty name turns linking by external ID off.
                rules.external_id_claim = None;
            } else {
                rules.external_id_claim = Some(claim.clone());
                check_text(claim, "the external ID claim")?;
                check_automatic_links(context, snapshot)?;
            }
        }
        if settings.link_by_email == Some(true) || settings.trust_email == Some(true) {
            check_automatic_links(context, snapshot)?;
        }

        // The scopes to request, and how to read the provider's claims.
        if let Some(values) = &settings.mfa_acr_values {
            rules.mfa_acr_values = checked_words(values, "`acr` values")?;
        }
        if let Some(scopes) = &settings.extra_scopes {
            rules.extra_scopes = checked_words(scopes, "scopes")?;
        }
        if let Some(claim) = &settings.groups_claim {
            check_text(claim, "the groups claim")?;
            // The default claim is stored as `None`.
            let is_custom = claim != DEFAULT_GROUPS_CLAIM;
            rules.groups_claim = is_custom.then(|| claim.clone());
        }

        // A different groups claim can select different members, so changing it rechecks the existing
        // mappings.
        let mut mappings_to_check = settings.group_mappings.clone();
        if mappings_to_check.is_none() && settings.groups_claim.is_some() {
            mappings_to_check = Some(mapping_views(snapshot, &rules.group_mappings));
        }
        if let Some(mappings) = mappings_to_check {
            if mappings.len() > MAX_MAPPINGS {
                return Err(invalid(format!(
                    "a provider has at most {MAX_MAPPINGS} group mappings"
                )));
            }

            let mut resolved = Vec::new();
            for mapping in mappings {
                check_text(&mapping.external, "the provider's group")?;
                let group_id = mapped_group(context, snapshot, &mapping.group)?;
                resolved.push((mapping.external, group_id));
            }
            rules.group_mappings = resolved;
        }

        // A build that predates these rules would silently ignore them. Raising the record's format version
        // makes such a build reject the record instead.
        self.v = RESTRICTED_VERSION;
        Ok(())
    }

    /// Returns the current settings in their API form.
    pub(super) fn settings(&self, snapshot: &Snapshot) -> ProviderSettings {
        let rules = self.rules.clone();
        let mut settings = ProviderSettings::default();
        settings.trust_mfa = Some(self.trust_mfa);
        settings.mfa_acr_values = Some(rules.mfa_acr_values);
        settings.link_by_email = Some(rules.link_by_email);
        // Omitted unless enabled, because clients of an older release (2da93797) reject unknown settings.
        settings.trust_email = rules.trust_email.then_some(true);
        settings.external_id_claim = rules.external_id_claim;
        settings.extra_scopes = Some(rules.extra_scopes);
        settings.groups_claim = Some(
            rules
                .groups_claim
                .unwrap_or_else(|| DEFAULT_GROUPS_CLAIM.to_owned()),
        );
        settings.group_mappings = Some(mapping_views(snapshot, &rules.group_mappings));
        settings
    }
}

/// Converts stored mappings to their API form, skipping groups that have been deleted.
fn mapping_views(snapshot: &Snapshot, stored: &[(String, PrincipalId)]) -> Vec<GroupMapping> {
    let mut views = Vec::new();
    for (external_group, group_id) in stored {
        if let Some(group_name) = snapshot.name_of(*group_id) {
            views.push(GroupMapping::new(external_group.clone(), group_name.to_owned()));
        }
    }
    views
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_is_one_short_word() {
        let is_valid =
            |word: &str, count: usize| checked_words(&vec![word.to_owned(); count], "scopes").is_ok();
        assert!(is_valid(&"a".repeat(MAX_TEXT_BYTES), MAX_VALUES));
        assert!(!is_valid("a", MAX_VALUES + 1));
        assert!(!is_valid(&"a".repeat(MAX_TEXT_BYTES + 1), 1));
        for word in ["", "a b", "a\nb"] {
            assert!(!is_valid(word, 1), "{word:?}");
        }
    }
}
