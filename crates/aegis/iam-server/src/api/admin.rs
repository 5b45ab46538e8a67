//! Endpoints for organisations, projects, roles, role bindings, signing keys and certificates.
//!
//! `WithRevision`, `Created` and `NoContent` send the policy revision of a change in a response header.
//! Kindling is the service that joins new nodes to the cluster.

use axum::Extension;
use hearth_api::{Json, LabeledJson, ListQuery, PageAlias, Pagination, Path};
use hearth_service::error::ApiError;
use hearth_service::machines::PeerNames;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::labels::Labeled;
use iam_client::wire::{
    BindingView, CertificateResponse, IssueRequest, KeyRotation, NewBinding, NewDatabaseCertificate,
    NewOrganisation, NewProject, OrganisationView, Page, ProjectView, RenewRequest, RoleView,
};

use super::listing::{ScopeFilter, Unfiltered, page_of};
use super::responses::{Created, NoContent};

/// List roles
///
/// Lists the built-in roles and the custom roles that the caller can access.
#[utoipa::path(get, path = "/v1/roles", tag = "rights",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of roles", body = Page<RoleView>)))]
pub(super) async fn list_roles(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<RoleView>>, ApiError> {
    let roles = aegis.roles(&context)?;
    Ok(page_of(query.page, roles, |role| role.name.clone()))
}

/// List organisations
///
/// Lists the organisations that the caller can access.
#[utoipa::path(get, path = "/v1/organisations", tag = "places",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of organisations", body = Page<OrganisationView>)))]
pub(super) async fn list_organisations(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<OrganisationView>>, ApiError> {
    let organisations = aegis.organisations(&context);
    Ok(page_of(query.page, organisations, |organisation| {
        organisation.name.to_string()
    }))
}

/// Create organisation
///
/// Creates an organisation under the root scope.
#[utoipa::path(post, path = "/v1/organisations", tag = "places",
    request_body = NewOrganisation,
    responses((status = 201, description = "The organisation", body = OrganisationView)))]
pub(super) async fn create_organisation(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<NewOrganisation>,
) -> Result<Created<OrganisationView>, ApiError> {
    Ok(Created(aegis.create_organisation(&context, &body).await?))
}

/// List projects
///
/// Lists the projects that the caller can access.
#[utoipa::path(get, path = "/v1/projects", tag = "places",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of projects", body = Page<ProjectView>)))]
pub(super) async fn list_projects(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<Labeled<ProjectView>>>, ApiError> {
    let projects = aegis.projects(&context).await?;
    Ok(page_of(query.page, projects, |project| project.name.to_string()))
}

/// Create project
///
/// Creates a project in an organisation or a folder.
#[utoipa::path(post, path = "/v1/projects", tag = "places",
    request_body = NewProject,
    responses((status = 201, description = "The project", body = ProjectView)))]
pub(super) async fn create_project(
    aegis: Aegis,
    context: OpContext,
    LabeledJson(body): LabeledJson<NewProject>,
) -> Result<Created<Labeled<ProjectView>>, ApiError> {
    Ok(Created(aegis.create_project(&context, &body).await?))
}

/// Get project
///
/// Returns a project and its position in the hierarchy.
#[utoipa::path(get, path = "/v1/projects/{project}", tag = "places",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The project", body = ProjectView)))]
pub(super) async fn get_project(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
) -> Result<Json<Labeled<ProjectView>>, ApiError> {
    Ok(Json(aegis.project(&context, &project).await?))
}

/// Delete organisation
///
/// It must have no folders, projects, custom roles or deny policies.
#[utoipa::path(delete, path = "/v1/organisations/{organisation}", tag = "places",
    params(
        ("organisation" = String, Path, description = "Name of the organisation", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 204, description = "Deleted")))]
pub(super) async fn delete_organisation(
    aegis: Aegis,
    context: OpContext,
    Path(organisation): Path<String>,
) -> Result<NoContent, ApiError> {
    aegis
        .delete_organisation(&context, &organisation)
        .await
        .map(NoContent)
}

/// List role bindings
///
/// Lists the bindings on one scope, without inherited ones.
#[utoipa::path(get, path = "/v1/bindings", tag = "rights",
    params(ScopeFilter, Pagination, PageAlias),
    responses((status = 200, description = "A page of role bindings", body = Page<BindingView>)))]
pub(super) async fn list_bindings(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<ScopeFilter>,
) -> Result<Json<Page<BindingView>>, ApiError> {
    let bindings = aegis.bindings(&context, query.filter.scope())?;
    Ok(page_of(query.page, bindings, |binding| binding.id.to_string()))
}

/// Create role binding
///
/// Grants a role to a subject on a scope. The caller must hold all of the role's permissions there.
#[utoipa::path(post, path = "/v1/bindings", tag = "rights",
    request_body = NewBinding,
    responses((status = 201, description = "The role binding", body = BindingView)))]
pub(super) async fn create_binding(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<NewBinding>,
) -> Result<Created<BindingView>, ApiError> {
    Ok(Created(aegis.create_binding(&context, &body).await?))
}

/// Delete role binding
///
/// The binding of the cluster's last administrator cannot be deleted.
#[utoipa::path(delete, path = "/v1/bindings/{binding}", tag = "rights",
    params(("binding" = String, Path, description = "ID of the role binding", format = Uuid)),
    responses((status = 204, description = "Deleted")))]
pub(super) async fn delete_binding(
    aegis: Aegis,
    context: OpContext,
    Path(binding): Path<String>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.delete_binding(&context, &binding).await?))
}

/// Rotate token signing key
///
/// Publishes a new key, which signs after 3 minutes. The old key is removed 15 minutes later.
#[utoipa::path(post, path = "/v1/signing-keys", tag = "certificates",
    request_body = KeyRotation,
    responses((status = 204, description = "The rotation has started")))]
pub(super) async fn rotate_signing_key(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<KeyRotation>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.rotate_signing_key(&context, body.at_once).await?))
}

/// Renew certificate
///
/// Issues a new certificate for the identity of the caller's client certificate.
#[utoipa::path(post, path = "/v1/certificates/renew", tag = "certificates", security(("certificate" = [])),
    request_body = RenewRequest,
    responses(
        (status = 200, description = "The certificate", body = CertificateResponse),
        (status = 403, description = "The caller did not authenticate with a certificate"),
    ))]
pub(super) async fn renew_certificate(
    aegis: Aegis,
    context: OpContext,
    names: Option<Extension<PeerNames>>,
    Json(body): Json<RenewRequest>,
) -> Result<WithRevision<CertificateResponse>, ApiError> {
    // A caller without a client certificate has no names, and `Aegis` refuses to renew for it.
    let Extension(names) = names.unwrap_or_default();
    aegis.renew_certificate(&context, names, &body.csr).await
}

/// Issue node certificate
///
/// Issues the first certificate of a process on a joining node. Only Kindling may call this.
#[utoipa::path(post, path = "/v1/certificates", tag = "certificates", security(("certificate" = [])),
    request_body = IssueRequest,
    responses(
        (status = 200, description = "The certificate", body = CertificateResponse),
        (status = 403, description = "The caller is not Kindling"),
    ))]
pub(super) async fn issue_certificate(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<IssueRequest>,
) -> Result<WithRevision<CertificateResponse>, ApiError> {
    aegis.issue_certificate(&context, &body).await
}

/// Issue database client certificate
///
/// Requires a token for the audience `hearth-credentials`, and unconditional read and write access to the
/// database.
#[utoipa::path(post, path = "/v1/certificates/database", tag = "certificates",
    request_body = NewDatabaseCertificate,
    responses(
        (status = 200, description = "The certificate", body = CertificateResponse),
        (status = 403, description = "The caller lacks the permissions, or has them only under a condition"),
    ))]
pub(super) async fn create_database_certificate(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<NewDatabaseCertificate>,
) -> Result<WithRevision<CertificateResponse>, ApiError> {
    aegis.create_database_certificate(&context, &body).await
}
