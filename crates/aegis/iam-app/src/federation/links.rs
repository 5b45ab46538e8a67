//! Links from external identities to local users and service accounts.
//!
//! A link is a credential of the linked principal, so creating one requires the same permissions as creating
//! any other credential for that principal.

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
    pub(super) async fn links_of(
        &self,
        holder: PrincipalId,
    ) -> Result<Vec<(StoredEntry, LinkRecord)>, StoreError> {
        let mut links = Vec::new();
        for stored in self.store().list(LINKS).await? {
            let record: LinkRecord = stored.read()?;
            if record.principal == holder {
                links.push((stored, record));
            }
        }
        Ok(links)
    }

    /// Lists the links of a user or service account.
    pub async fn links(&self, context: &OpContext, subject: &str) -> Result<Vec<Link>, ApiError> {
        let (_, id) = self.authorize_principal(
            context,
            &self.authorizer().snapshot(),
            subject,
            READ_PRINCIPAL_ACTIONS,
        )?;
        let view = |(_, record): (StoredEntry, LinkRecord)| Link {
            subject: subject.to_owned(),
            provider: record.provider,
            sub: record.sub,
        };
        Ok(self.links_of(id).await?.into_iter().map(view).collect())
    }

    /// Creates a link. The caller must hold every permission of the linked principal.
    ///
    /// # Errors
    /// Besides the usual errors of a policy change: 400 if `sub` contains a wildcard; 409 if the link exists
    /// or the identity is already linked to another user.
    pub async fn create_link(&self, context: &OpContext, link: &Link) -> Result<WithRevision<()>, ApiError> {
        let (holder, id) = self.authorize_principal(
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
        let account = matches!(holder, Subject::ServiceAccount(_)).then_some(id);
        let provider = match link.provider.as_str() {
            VM_PROVIDER if account.is_some() && link.sub.parse::<uuid::Uuid>().is_ok() => VM_PROVIDER_ID,
            VM_PROVIDER => return Err(invalid("a VM must be linked by its ID, and to a service account")),
            name => self.provider(name).await?.id,
        };
        let key = link_key(provider, &link.sub, account);
        if self.store().get(&key).await?.is_some() {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("`{}` of `{}` is already linked", link.sub, link.provider),
            ));
        }
        if self.links_of(id).await?.len() >= MAX_LINKS {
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
            principal: id,
        };
        self.mutate(context, |snapshot| {
            self.authorize_principal(context, snapshot, &link.subject, UPDATE_PRINCIPAL_ACTIONS)?;
            refuse_acting_as(context, snapshot, &holder)?;
            // If this link was deleted earlier, `update_revocations` lifts its revocation.
            Ok(Plan {
                value: (),
                commit: Commit::default()
                    .guard_absent(&key)
                    .put(&key, &record)
                    .update_revocations(snapshot, id, &[], &[&key]),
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
        let (holder, id) = self.authorize_principal(
            context,
            &self.authorizer().snapshot(),
            &link.subject,
            UPDATE_PRINCIPAL_ACTIONS,
        )?;
        let links = self.links_of(id).await?;
        let matching_link = links
            .iter()
            .find(|(_, record)| record.provider == link.provider && record.sub == link.sub);
        let (stored, _) = matching_link.ok_or_else(|| no_such("link", &link.sub))?;
        self.mutate(context, |snapshot| {
            self.authorize_principal(context, snapshot, &link.subject, UPDATE_PRINCIPAL_ACTIONS)?;
            let mut commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .delete(&stored.key);
            if let (Subject::User(_), Some(mut user)) = (&holder, snapshot.world().principal(id).cloned()) {
                // Sessions and API keys from an earlier epoch are invalid.
                user.epoch += 1;
                commit = commit.change(snapshot.world(), &Change::PutPrincipal(id, user));
            } else {
                commit = commit.update_revocations(snapshot, id, &[&stored.key], &[]);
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
