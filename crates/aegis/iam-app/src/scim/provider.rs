//! The SCIM operations: discovery, search, read, write and delete.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::names::FoldedName;
use iam_client::{IndexKey, OpContext, Snapshot};
use serde_json::{Value, json};

use super::error::ScimType;
use super::filter::Filter;
use super::kind::Kind;
use super::request::{Projection, integer_parameter};
use super::schema::{self, MAX_RESULTS};
use super::{patch, resources};
use crate::aegis::Aegis;
use crate::errors::no_such;
use crate::policy::members::group_ids;
use crate::policy::paths::user_ids;
use crate::policy::provision::{GroupSpec, UserSpec};
use crate::users::admin::{Edit, PrincipalWriteResult, Target};

/// SCIM numbers the results of a list from 1.
const FIRST_INDEX: usize = 1;

/// The kind of write request.
#[derive(Clone, Copy, Debug)]
pub enum Write<'a> {
    /// POST.
    Create,
    /// PUT of the resource with this ID.
    Replace(&'a str),
    /// PATCH of the resource with this ID.
    Patch(&'a str),
}

impl Write<'_> {
    /// Returns the error type to report if the resulting resource lacks a required attribute.
    const fn missing_attribute_error(self) -> ScimType {
        match self {
            Self::Create | Self::Replace(_) => ScimType::InvalidValue,
            // The patch has tried to remove the attribute (RFC 7644 section 3.5.2.2).
            Self::Patch(_) => ScimType::Mutability,
        }
    }
}

fn list_response(total: usize, start: usize, resources: &[Value]) -> Value {
    json!({"schemas": ["urn:ietf:params:scim:api:messages:2.0:ListResponse"], "totalResults": total, "startIndex": start,
        "itemsPerPage": resources.len(), "Resources": resources})
}

/// Returns whether the attribute holds the unique name of the resources that are searched. For a group that
/// is `displayName`; a user's `displayName` is not in the name index.
fn is_name_attribute(attribute: &str, kinds: &[Kind]) -> bool {
    attribute == "userName" || (attribute == "displayName" && kinds == [Kind::Group])
}

/// Looks up the IDs that may match `filter` in an index. Returns `None` if no index applies to the filter.
///
/// Clients look up every user and group before creating it, so those searches must not render every resource.
fn indexed_candidates(snapshot: &Snapshot, kinds: &[Kind], filter: &Filter) -> Option<Vec<PrincipalId>> {
    let candidates_of = |filter: &Filter| indexed_candidates(snapshot, kinds, filter);
    match filter {
        Filter::All(terms) => terms.iter().find_map(candidates_of),
        Filter::Any(alternatives) => {
            let mut ids = BTreeSet::new();
            for alternative in alternatives {
                ids.extend(candidates_of(alternative)?);
            }
            Some(ids.into_iter().collect())
        }
        _ => {
            let (attribute, value) = filter.required_text()?;
            let folded = FoldedName::new(value);
            let key = match attribute {
                "id" => return Some(value.parse::<PrincipalId>().into_iter().collect()),
                "externalId" => IndexKey::ExternalId(value),
                "emails" => IndexKey::AnyEmail(folded.as_str()),
                _ if is_name_attribute(attribute, kinds) => IndexKey::Name(folded.as_str()),
                _ => return None,
            };
            Some(snapshot.candidates(key))
        }
    }
}

/// Returns the resources that may match `filter`, sorted by ID.
fn search_candidates(
    snapshot: &Snapshot,
    kinds: &[Kind],
    filter: Option<&Filter>,
) -> Vec<(PrincipalId, Kind)> {
    let indexed_ids = filter.and_then(|filter| indexed_candidates(snapshot, kinds, filter));

    let mut candidates = Vec::new();
    for &kind in kinds {
        let ids: Vec<_> = match (&indexed_ids, kind) {
            (Some(ids), _) => ids
                .iter()
                .copied()
                .filter(|id| kind.exists(snapshot, *id))
                .collect(),
            (None, Kind::User) => user_ids(snapshot).collect(),
            (None, Kind::Group) => group_ids(snapshot.world()).collect(),
        };
        candidates.extend(ids.into_iter().map(|id| (id, kind)));
    }
    candidates.sort_by_key(|(id, _)| *id);
    candidates
}

/// Serves the cluster's users and groups as SCIM resources.
#[derive(Clone, Copy)]
pub struct ScimProvider<'a> {
    pub(super) aegis: &'a Aegis,
}

impl<'a> ScimProvider<'a> {
    #[must_use]
    pub const fn new(aegis: &'a Aegis) -> Self {
        Self { aegis }
    }

    /// Returns the base URL of the SCIM endpoints.
    #[must_use]
    pub fn base_url(&self) -> String {
        format!("{}/scim/v2", self.aegis.issuer())
    }

    /// Returns the document at a discovery endpoint, or the item of that document with the given `id`.
    /// Returns `None` for an unknown endpoint or ID.
    #[must_use]
    pub fn discovery(&self, endpoint: &str, id: Option<&str>) -> Option<Value> {
        let base = self.base_url();
        let documents = match endpoint {
            // This endpoint serves a single document, which has no items.
            "ServiceProviderConfig" if id.is_none() => return Some(schema::service_provider_config(&base)),
            "ResourceTypes" => schema::resource_types(&base),
            "Schemas" => schema::schemas(&base),
            _ => return None,
        };
        match id {
            Some(id) => documents.into_iter().find(|document| document["id"] == id),
            None => Some(list_response(documents.len(), FIRST_INDEX, &documents)),
        }
    }

    /// Lists the resources that match a search request, oldest first.
    pub async fn search(
        &self,
        context: &OpContext,
        kinds: &[Kind],
        query: &Value,
    ) -> Result<Value, ApiError> {
        kinds.iter().try_for_each(|kind| kind.check_read(context))?;
        let filter = match &query["filter"] {
            Value::Null => None,
            Value::String(text) => Some(Filter::parse(text)?),
            // Any other JSON type is reported like an empty filter, which is a syntax error.
            _ => Some(Filter::parse("")?),
        };
        let start = integer_parameter(query, "startIndex")?
            .unwrap_or(FIRST_INDEX)
            .max(FIRST_INDEX);
        let count = integer_parameter(query, "count")?.unwrap_or(MAX_RESULTS);
        let projection = Projection::new(query)?;

        // A client expects to read what it has just written, possibly through another replica of Aegis. So
        // wait until this replica's snapshot is up to date.
        self.aegis.catch_up().await?;
        let snapshot = self.aegis.authorizer().snapshot();
        let base = self.base_url();
        let mut results = search_candidates(&snapshot, kinds, filter.as_ref());
        if let Some(filter) = &filter {
            results.retain(|(id, kind)| filter.matches(&kind.render(&snapshot, &base, *id)));
        }
        let page: Vec<_> = results
            .iter()
            .skip(start - FIRST_INDEX)
            .take(count.min(MAX_RESULTS))
            .map(|(id, kind)| projection.apply(kind.render(&snapshot, &base, *id)))
            .collect();
        Ok(list_response(results.len(), start, &page))
    }

    /// Returns one resource.
    pub async fn get(
        &self,
        context: &OpContext,
        kind: Kind,
        id: &str,
        query: &Value,
    ) -> Result<Value, ApiError> {
        kind.check_read(context)?;
        self.aegis.catch_up().await?;
        let snapshot = self.aegis.authorizer().snapshot();
        let principal_id = kind.parse_id(id)?;
        let projection = Projection::new(query)?;
        if !kind.exists(&snapshot, principal_id) {
            return Err(no_such(kind.noun(), id));
        }
        Ok(projection.apply(kind.render(&snapshot, &self.base_url(), principal_id)))
    }

    /// Creates, replaces or patches a resource and returns it.
    ///
    /// # Errors
    /// The same as for changing users and groups through the REST API. If an update is rejected, any part of
    /// it that revokes access is still applied.
    pub async fn write(
        &self,
        context: &OpContext,
        kind: Kind,
        write: Write<'_>,
        body: &Value,
        query: &Value,
    ) -> Result<Value, ApiError> {
        kind.check_read(context)?;
        let base = self.base_url();
        let projection = Projection::new(query)?;
        let target = match write {
            Write::Create => Target::with_new_id(),
            Write::Replace(id) | Write::Patch(id) => Target::Id(kind.parse_id(id)?),
        };

        let rejection = match self.save_resource(context, kind, target, write, body).await {
            Ok(written) => {
                let (id, snapshot) = written.value;
                return Ok(projection.apply(kind.render(&snapshot, &base, id)));
            }
            // The client will retry after a transient error.
            Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
            Err(rejection) => rejection,
        };

        // The write was rejected for good. If it was an update, still apply any part of it that revokes
        // access.
        let Target::Id(id) = target else {
            return Err(rejection);
        };
        let valid_part = |snapshot: &Snapshot| match write {
            Write::Patch(_) => {
                let mut resource = kind.render(snapshot, &base, id);
                patch::apply_valid(&mut resource, body);
                resource
            }
            Write::Create | Write::Replace(_) => body.clone(),
        };
        let response_error = self
            .apply_revocations(rejection, context, kind, id, &valid_part)
            .await;
        Err(response_error)
    }

    /// Stores the resource that the request describes as a user or group.
    async fn save_resource(
        &self,
        context: &OpContext,
        kind: Kind,
        target: Target<'_>,
        write: Write<'_>,
        body: &Value,
    ) -> Result<PrincipalWriteResult, ApiError> {
        let base = self.base_url();
        let missing_error = write.missing_attribute_error();
        // A patch is applied to the resource as it is inside the transaction, so that concurrent patches do
        // not undo each other.
        let desired_resource = |snapshot: &Snapshot, id: PrincipalId| -> Result<Value, ApiError> {
            match write {
                Write::Patch(_) => {
                    let mut resource = kind.render(snapshot, &base, id);
                    patch::apply(&mut resource, body)?;
                    Ok(resource)
                }
                Write::Create | Write::Replace(_) => Ok(body.clone()),
            }
        };
        match kind {
            Kind::User => {
                let edit: Edit<'_, UserSpec> = &|snapshot, id, spec| {
                    let resource = desired_resource(snapshot, id)?;
                    resources::read_user(&resource, missing_error, spec)?;
                    spec.resolve_email_conflict(snapshot, id);
                    Ok(())
                };
                let no_password_hash = None;
                self.aegis
                    .write_user(context, target, no_password_hash, edit)
                    .await
            }
            Kind::Group => {
                let edit: Edit<'_, GroupSpec> = &|snapshot, id, spec| {
                    let resource = desired_resource(snapshot, id)?;
                    resources::read_group(snapshot, &resource, missing_error, spec)
                };
                self.aegis.write_group(context, target, edit).await
            }
        }
    }

    /// Deletes a resource.
    ///
    /// # Errors
    /// The same as for deleting users and groups through the REST API. If a precondition prevents the
    /// deletion, the user is deactivated or the group is emptied instead.
    pub async fn delete(&self, context: &OpContext, kind: Kind, id: &str) -> Result<(), ApiError> {
        let id = kind.parse_id(id)?;
        let result = match kind {
            Kind::User => self.aegis.remove_user(context, Target::Id(id)).await,
            Kind::Group => self.aegis.remove_group(context, Target::Id(id)).await,
        };
        match result {
            Err(rejection) if rejection.kind == ErrorKind::FailedPrecondition => {
                // `active` applies to a user, and `members` to a group.
                let without_access = |_: &Snapshot| json!({"active": false, "members": []});
                let response_error = self
                    .apply_revocations(rejection, context, kind, id, &without_access)
                    .await;
                Err(response_error)
            }
            Err(other) => Err(other),
            Ok(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filters_of_provisioning_clients_use_an_index() {
        for (filter, is_indexed) in [
            (r#"emails[type eq "work"].value eq "a@example.org""#, true),
            (r#"emails[type eq "work" and value eq "a@example.org"]"#, true),
            (r#"active eq true and emails.value eq "a@example.org""#, true),
            (r#"userName eq "a" or externalId eq "1""#, true),
            (r#"emails.type eq "work""#, false),
            (r#"userName eq "a" or active eq true"#, false),
            (r#"not (userName eq "a")"#, false),
        ] {
            let candidates =
                indexed_candidates(&Snapshot::empty(), &[Kind::User], &Filter::parse(filter).unwrap());
            assert_eq!(candidates.is_some(), is_indexed, "{filter}");
        }
    }
}
