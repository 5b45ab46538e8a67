//! User attributes: free-form values that an administrator sets and that custom claims pass to applications.

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::{ResourceRef, Subject};
use iam_client::OpContext;
use iam_client::wire::people::UserAttributes;

use super::admin::Target;
use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::refuse_acting_as;
use crate::store::records::VERSION;
use crate::store::user_records::{Attributes, AttributesRecord, attributes_key};
use crate::store::{Commit, StoreError};

/// Maximum size of one user's attributes, encoded as JSON.
const MAX_BYTES: usize = 8 << 10;

pub(crate) fn check_attributes(attributes: &Attributes) -> Result<(), ApiError> {
    if attributes
        .keys()
        .any(|key| key.is_empty() || key.contains(char::is_control))
    {
        return Err(invalid("an attribute's key must be one line of text"));
    }
    if serde_json::to_vec(attributes).unwrap_or_default().len() > MAX_BYTES {
        return Err(invalid(format!(
            "a user has at most {} KiB of attributes",
            MAX_BYTES >> 10
        )));
    }
    Ok(())
}

impl Commit {
    pub(crate) fn put_attributes(self, user: PrincipalId, attributes: &Attributes) -> Self {
        let record = AttributesRecord {
            v: VERSION,
            attributes: attributes.clone(),
        };
        // An empty set of attributes is stored by deleting the record.
        let new = (!attributes.is_empty()).then_some(&record);
        self.replace(attributes_key(user), None, new)
    }
}

impl Aegis {
    pub(crate) async fn attributes_of(&self, user: PrincipalId) -> Result<Attributes, StoreError> {
        match self.store().get(&attributes_key(user)).await? {
            Some(stored) => Ok(stored.read::<AttributesRecord>()?.attributes),
            None => Ok(Attributes::new()),
        }
    }

    /// Gets a user's attributes.
    pub async fn user_attributes(&self, context: &OpContext, name: &str) -> Result<UserAttributes, ApiError> {
        context.check("iam.user.get", &ResourceRef::Root)?;
        let id = Target::Named(name).user(&self.authorizer().snapshot())?;
        let mut view = UserAttributes::default();
        view.attributes = self.attributes_of(id).await?;
        Ok(view)
    }

    /// Replaces a user's attributes. This needs the same authority as renaming the user, because an
    /// application may identify the user by an attribute.
    pub async fn set_user_attributes(
        &self,
        context: &OpContext,
        name: &str,
        requested: &UserAttributes,
    ) -> Result<WithRevision<UserAttributes>, ApiError> {
        self.mutate(context, |snapshot| {
            context.check("iam.user.update", &ResourceRef::Root)?;
            check_attributes(&requested.attributes)?;
            let id = Target::Named(name).user(snapshot)?;
            refuse_acting_as(context, snapshot, &Subject::User(id))?;
            Ok(Plan {
                value: requested.clone(),
                commit: Commit::default().put_attributes(id, &requested.attributes),
                action: "iam.user.update",
                target: format!("user/{id}"),
                detail: format!("attributes of {name}"),
            })
        })
        .await
    }
}
