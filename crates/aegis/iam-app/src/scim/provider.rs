//! The SCIM operations: discovery, search, read, write and delete.

use hearth_service::error::{ApiError, ErrorKind};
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
use crate::users::admin::{Edit, Target};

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

fn list_response(total: usize, start: usize, resources: &[Value]) -> Value {
    json!({"schemas": ["urn:ietf:params:scim:api:messages:2.0:ListResponse"], "totalResults": total, "startIndex": start,
        "itemsPerPage": resources.len(), "Resources": resources})
}

/// Returns whether the attribute holds the unique name of the resources that are searched. For a group that
/// is `displayName`; a user's `displayName` is not in the name index.
fn is_name_attribute(attribute: &str, kinds: &[Kind]) -> bool {
    attribute == "userName" || (attribute == "displayName" && kinds == [Kind::Group])
}

/// Returns the resources that may match `filter`, sorted by ID.
fn search_candidates(
    snapshot: &Snapshot,
    kinds: &[Kind],
    filter: Option<&Filter>,
) -> Vec<(hearth_types::PrincipalId, Kind)> {
    // Clients look up every user and group before creating it, so use an index for these filters instead
    // of rendering every resource.
    let indexed_ids = match filter.and_then(Filter::equality) {
        Some(("externalId", Value::String(id))) => Some(snapshot.candidates(IndexKey::ExternalId(id))),
        Some((attribute, Value::String(name))) if is_name_attribute(attribute, kinds) => {
            Some(snapshot.candidates(IndexKey::Name(FoldedName::new(name).as_str())))
        }
        // No index applies, so every resource is a candidate.
        _ => None,
    };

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

    /// Returns a discovery document, or its item with the given `id`. Returns `None` if there is no such
    /// thing.
    #[must_use]
    pub fn discovery(&self, endpoint: &str, id: Option<&str>) -> Option<Value> {
        let base = self.base_url();
        let documents = match (endpoint, id) {
            ("ServiceProviderConfig", None) => return Some(schema::service_provider_config(&base)),
            ("ResourceTypes", _) => schema::resource_types(&base),
            ("Schemas", _) => schema::schemas(&base),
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
            filter => Some(Filter::parse(filter.as_str().unwrap_or_default())?),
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
        // `missing_error` is the error type for a resource that lacks a required attribute. If a patch causes
        // that, the patch has tried to remove the attribute (RFC 7644 section 3.5.2.2).
        let (target, missing_error) = match write {
            Write::Create => (Target::with_new_id(), ScimType::InvalidValue),
            Write::Replace(id) => (Target::Id(kind.parse_id(id)?), ScimType::InvalidValue),
            Write::Patch(id) => (Target::Id(kind.parse_id(id)?), ScimType::Mutability),
        };

        // A patch is applied to the resource as it is inside the transaction, so that concurrent patches do
        // not undo each other.
        let desired_resource = |snapshot: &Snapshot, id| match write {
            Write::Patch(_) => {
                let mut resource = kind.render(snapshot, &base, id);
                patch::apply(&mut resource, body)?;
                Ok::<_, ApiError>(resource)
            }
            Write::Create | Write::Replace(_) => Ok(body.clone()),
        };
        let edit_user: Edit<'_, UserSpec> = &|snapshot, id, spec| {
            resources::read_user(&desired_resource(snapshot, id)?, missing_error, spec)?;
            spec.resolve_email_conflict(snapshot, id);
            Ok(())
        };
        let edit_group: Edit<'_, GroupSpec> = &|snapshot, id, spec| {
            resources::read_group(snapshot, &desired_resource(snapshot, id)?, missing_error, spec)
        };
        let no_password_hash = None;
        let result = match kind {
            Kind::User => {
                self.aegis
                    .write_user(context, target, no_password_hash, edit_user)
                    .await
            }
            Kind::Group => self.aegis.write_group(context, target, edit_group).await,
        };
        let rejection = match result {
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
        let error = self
            .apply_revocations(rejection, context, kind, id, &valid_part)
            .await;
        Err(error)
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
                let error = self
                    .apply_revocations(rejection, context, kind, id, &without_access)
                    .await;
                Err(error)
            }
            result => result.map(drop),
        }
    }
}
