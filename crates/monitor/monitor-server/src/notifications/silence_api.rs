//! The REST API of silences, which suppress matching alerts for a limited time.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};
use monitor_client::notifications::{Silence, SilenceCreate, SilencePage, SilenceUpdate};
use monitor_probe::ProbeError;
use utoipa_axum::router::OpenApiRouter;

use super::silence::SilenceRecord;
use super::{LIST_PERMISSION, SET_PERMISSION, validate_check_name};
use crate::app::App;
use crate::peers::api_error;

const MAX_SILENCES: usize = 100;

pub(crate) fn router() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_silences))
        .routes(routes!(create_silence))
        .routes(routes!(get_silence))
        .routes(routes!(update_silence))
        .routes(routes!(delete_silence))
}

fn not_found(id: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("silence `{id:.64}` not found"))
        .hint("it may have ended; see `hearth notification silence list`")
}

/// Checks that the silence's check, project and node exist, because a mistyped name would silence nothing.
async fn check_names(app: &App, request: &SilenceCreate) -> Result<(), ApiError> {
    if let Some(check) = &request.check {
        validate_check_name(check)?;
    }
    if let Some(project) = &request.project {
        let exists = project
            .parse()
            .is_ok_and(|name| app.authorizer.project(&name).is_some());
        if !exists {
            let message = format!("project `{project:.64}` not found");
            return Err(
                ApiError::new(ErrorKind::NotFound, message).hint("list them with `hearth project list`")
            );
        }
    }
    let Some(node) = &request.node else { return Ok(()) };
    let probe = app.node.probe()?;
    let is_local = probe
        .layout()
        .processes()
        .iter()
        .any(|process| process.node == *node);
    if is_local || probe.members().await.iter().any(|member| member.name == *node) {
        return Ok(());
    }
    Err(api_error(ProbeError::UnknownNode(node.clone())))
}

/// List silences
///
/// Returns those that have not ended.
#[utoipa::path(get, path = "/v1/silences", tag = "notifications",
    params(Pagination), responses((status = 200, body = SilencePage)))]
async fn list_silences(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<SilencePage>, ApiError> {
    ctx.check(LIST_PERMISSION, &ResourceRef::Root)?;
    let settings = app.notifier.store.read().await?;
    let views = settings
        .silences
        .into_iter()
        .map(|(id, silence)| silence.into_view(&id));
    let (silences, next) = query.page.select(views.collect(), |silence| silence.id.clone());
    let mut page = SilencePage::default();
    page.silences = silences;
    page.next_page_token = next.map(String::from);
    Ok(Json(page))
}

/// Create silence
///
/// Findings that outlast it are sent when it ends. Events during it are dropped.
#[utoipa::path(post, path = "/v1/silences", tag = "notifications",
    request_body = SilenceCreate,
    responses((status = 201, body = Silence), (status = 404, description = "No such node or project")))]
async fn create_silence(
    ctx: OpContext,
    State(app): State<App>,
    Json(request): Json<SilenceCreate>,
) -> Result<(StatusCode, Json<Silence>), ApiError> {
    ctx.check(SET_PERMISSION, &ResourceRef::Root)?;
    check_names(&app, &request).await?;
    let id = uuid::Uuid::now_v7().to_string();
    let mut silence = SilenceRecord {
        check: request.check,
        node: request.node,
        project: request.project,
        created_by: ctx.actor().name().to_owned(),
        ..SilenceRecord::default()
    };
    silence.update(Some(request.duration_s), request.comment.as_deref())?;
    let created = app.notifier.store.update(|settings| {
        if settings.silences.len() >= MAX_SILENCES {
            let message = format!("the limit of {MAX_SILENCES} silences is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete one first"));
        }
        settings.silences.insert(id.clone(), silence.clone());
        Ok(())
    });
    created.await?;
    Ok((StatusCode::CREATED, Json(silence.into_view(&id))))
}

/// Get silence
#[utoipa::path(get, path = "/v1/silences/{silence}", tag = "notifications",
    params(("silence" = String, Path, description = "ID of the silence")), responses((status = 200, body = Silence)))]
async fn get_silence(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
) -> Result<Json<Silence>, ApiError> {
    ctx.check(LIST_PERMISSION, &ResourceRef::Root)?;
    let settings = app.notifier.store.read().await?;
    let silence = settings.silences.get(&id).ok_or_else(|| not_found(&id))?;
    Ok(Json(silence.clone().into_view(&id)))
}

/// Update silence
#[utoipa::path(patch, path = "/v1/silences/{silence}", tag = "notifications",
    params(("silence" = String, Path, description = "ID of the silence")), request_body = SilenceUpdate,
    responses((status = 200, body = Silence)))]
async fn update_silence(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
    Json(update): Json<SilenceUpdate>,
) -> Result<Json<Silence>, ApiError> {
    ctx.check(SET_PERMISSION, &ResourceRef::Root)?;
    let updated = app.notifier.store.update(|settings| {
        let silence = settings.silences.get_mut(&id).ok_or_else(|| not_found(&id))?;
        silence.update(update.duration_s, update.comment.as_deref())?;
        Ok(silence.clone().into_view(&id))
    });
    updated.await.map(Json)
}

/// Delete silence
#[utoipa::path(delete, path = "/v1/silences/{silence}", tag = "notifications",
    params(("silence" = String, Path, description = "ID of the silence")), responses((status = 204)))]
async fn delete_silence(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    ctx.check(SET_PERMISSION, &ResourceRef::Root)?;
    app.notifier
        .store
        .update(|settings| settings.silences.remove(&id).ok_or_else(|| not_found(&id)))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
