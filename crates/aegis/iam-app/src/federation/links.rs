//! Links from external identities to local users and service accounts.
//!
//! An external identity is a provider and a `sub` claim. The local principal is the link's holder.
//!
//! A link is a credential of its holder, so creating a link requires the same permissions as creating any
//! other credential for that principal.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{Change, Subject};
use iam_client::OpContext;
use iam_client::wire::{Link, VM_PROVIDER};

use super::providers::VM_PROVIDER_ID;
use crate::aegis::Aegis;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::refuse_acting_as;
use crate::projects::admin::READ_PRINCIPAL_ACTIONS;
use crate::store::records::VERSION;
use crate::store::trust_records::{LINKS, LinkRecord, link_key};
use crate::store::{Commit, StoreError, StoredEntry};

/// Maximum number of links per principal.
const MAX_LINKS: usize = 100;
/// Maximum length of a `sub` claim (OpenID Connect Core section 2).
const MAX_SUB_BYTES: usize = 255;
/// The actions required to change the links of a user and of a service account, respectively.
const UPDATE_PRINCIPAL_ACTIONS: [&str; 2] = ["iam.user.update", "iam.serviceaccount.update"];

pub(super) fn is_valid_sub(text: &str) -> bool {
    (1..=MAX_SUB_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}

impl Aegis {
    /// Returns the links of a principal, each with its store entry, which has the key and the revision.
    pub(super) async fn links_of(
        &self,
        holder_id: PrincipalId,
    ) -> Result<Vec<(StoredEntry, LinkRecord)>, StoreError> {
        let mut links = Vec::new();
        for stored in self.store().list(LINKS).await? {
            let record: LinkRecord = stored.read()?;
            if record.principal == holder_id {
                links.push((stored, record));
            }
        }
        Ok(links)
    }

    /// Lists the links of a user or service account.
    pub async fn links(&self, context: &OpContext, subject: &str) -> Result<Vec<Link>, ApiError> {
        let (_, holder_id) = self.authorize_principal(
            context,
            &self.authorizer().snapshot(),
            subject,
            READ_PRINCIPAL_ACTIONS,
        )?;
        let to_link = |(_, record): (StoredEntry, LinkRecord)| Link {
            subject: subject.to_owned(),
            provider: record.provider,
            sub: record.sub,
        };
        let links = self.links_of(holder_id).await?;
        Ok(links.into_iter().map(to_link).collect())
    }

    /// Creates a link. The caller must hold every permission of the linked principal.
    ///
    /// # Errors
    /// Besides the usual errors of a policy change: 400 if `sub` contains a wildcard; 409 if the link exists
    /// or the identity is already linked to another user.
    pub async fn create_link(&self, context: &OpContext, link: &Link) -> Result<WithRevision<()>, ApiError> {
        let (holder, holder_id) = self.authorize_principal(
            context,
            &self.authorizer().snapshot(),
            &link.subject,
            UPDATE_PRINCIPAL_ACTIONS,
        )?;
        if !is_valid_sub(&link.sub) || link.sub.contains('*') {
            return Err(invalid(format!(
                "`sub` must have 1 to {MAX_SUB_BYTES} bytes and no wildcard or control character"
            )));
        }

        // An identity may be linked to many service accounts but to only one user, so only a service
        // account's ID is part of the key.
        let is_service_account = matches!(holder, Subject::ServiceAccount(_));
        let service_account_id = is_service_account.then_some(holder_id);
        let provider_id = if link.provider == VM_PROVIDER {
            // The provider for the cluster's own VMs is built in, so it has no record to look up.
            let is_vm_id = link.sub.parse::<uuid::Uuid>().is_ok();
            if !is_service_account || !is_vm_id {
                return Err(invalid("a VM must be linked by its ID, and to a service account"));
            }
            VM_PROVIDER_ID
        } else {
            self.provider(&link.provider).await?.id
        };
        let key = link_key(provider_id, &link.sub, service_account_id);
        if self.store().get(&key).await?.is_some() {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("`{}` of `{}` is already linked", link.sub, link.provider),
            ));
        }
        if self.links_of(holder_id).await?.len() >= MAX_LINKS {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the limit of {MAX_LINKS} links is reached"),
            )
            .hint("delete some"));
        }

        let record = LinkRecord {
            v: VERSION,
            provider: link.provider.clone(),
            sub: link.sub.clone(),
            principal: holder_id,
        };
        self.mutate(context, |snapshot| {
            // Authorize again, because the policy may have changed since the check above.
            self.authorize_principal(context, snapshot, &link.subject, UPDATE_PRINCIPAL_ACTIONS)?;
            refuse_acting_as(context, snapshot, &holder)?;
            // If the same link existed before, deleting it revoked its tokens. Lift that revocation.
            let restored_links = [key.as_str()];
            Ok(Plan {
                value: (),
                commit: Commit::default()
                    .guard_absent(&key)
                    .put(&key, &record)
                    .update_revocations(snapshot, holder_id, &[], &restored_links),
                action: "link.create",
                target: holder.to_string(),
                detail: format!("{} of {}", link.sub, link.provider),
            })
        })
        .await
    }

    /// Deletes a link. For a user this also ends all sessions and API keys, as a password change does. For a
    /// service account it revokes the tokens that were issued through the link.
    pub async fn delete_link(&self, context: &OpContext, link: &Link) -> Result<WithRevision<()>, ApiError> {
        let (holder, holder_id) = self.authorize_principal(
            context,
            &self.authorizer().snapshot(),
            &link.subject,
            UPDATE_PRINCIPAL_ACTIONS,
        )?;
        let links = self.links_of(holder_id).await?;
        let matching_link = links
            .iter()
            .find(|(_, record)| record.provider == link.provider && record.sub == link.sub);
        let (stored, _) = matching_link.ok_or_else(|| no_such("link", &link.sub))?;

        self.mutate(context, |snapshot| {
            // Authorize again, because the policy may have changed since the check above.
            self.authorize_principal(context, snapshot, &link.subject, UPDATE_PRINCIPAL_ACTIONS)?;
            let mut commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .delete(&stored.key);
            let is_user = matches!(holder, Subject::User(_));
            if is_user && let Some(mut user) = snapshot.world().principal(holder_id).cloned() {
                // Sessions and API keys from an earlier epoch are invalid.
                user.epoch += 1;
                commit = commit.change(snapshot.world(), &Change::PutPrincipal(holder_id, user));
            } else {
                let revoked_links = [stored.key.as_str()];
                commit = commit.update_revocations(snapshot, holder_id, &revoked_links, &[]);
            }
            Ok(Plan {
                value: (),
                commit,
                action: "link.delete",
                target: holder.to_string(),
                detail: format!("{} of {}", link.sub, link.provider),
            })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_short_printable_text() {
        assert!(is_valid_sub("a"));
        assert!(is_valid_sub(&"a".repeat(255)));
        assert!(!is_valid_sub(""));
        assert!(!is_valid_sub(&"a".repeat(256)));
        assert!(!is_valid_sub("a\nb"));
    }
}
