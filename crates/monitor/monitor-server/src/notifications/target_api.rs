//! The REST API of notification targets.

use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use feature_tables::tables::monitor::WEBHOOK_OPTIONS;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::{OpContext, ResourceRef};
use monitor_client::notifications::{
    NotificationSettings, NotificationTarget, NotificationTargetCreate, NotificationTargetPage,
};
use utoipa_axum::router::OpenApiRouter;

use super::target::Target;
use super::{LIST_PERMISSION, SET_PERMISSION, invalid};
use crate::app::App;

const MAX_TARGETS: usize = 20;

pub(crate) fn router() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_notification_targets))
        .routes(routes!(create_notification_target))
        .routes(routes!(get_notification_target))
        .routes(routes!(update_notification_target))
        .routes(routes!(delete_notification_target))
        .routes(routes!(test_notification_target))
}

fn not_found(name: &str) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("notification target `{name:.64}` not found"),
    )
    .hint("list them with `hearth notification target list`")
}

/// Returns the target's API representation, with the time and error of its last delivery.
fn view_with_delivery(app: &App, name: &str, target: Target) -> NotificationTarget {
    let delivery = app.notifier.status(&target);
    let mut view = target.into_view(name);
    view.delivered_ms = delivery.delivered_ms;
    view.error = (!delivery.errors.is_empty()).then(|| delivery.errors.join("; "));
    view
}

/// Refuses settings that the previous release cannot keep, while the cluster can still roll back to it.
async fn check_feature_level(app: &App, settings: &NotificationSettings) -> Result<(), ApiError> {
    let has_proxy = settings
        .endpoint
        .as_ref()
        .is_some_and(|endpoint| endpoint.proxy.is_some());
    let has_template = settings
        .body_template
        .as_ref()
        .is_some_and(|body| !body.is_empty());
    if has_proxy || has_template {
        app.notifier.store.require(&WEBHOOK_OPTIONS).await?;
    }
    Ok(())
}

async fn read_target(app: &App, name: &str) -> Result<Target, ApiError> {
    let settings = app.notifier.store.read().await?;
    settings.targets.get(name).cloned().ok_or_else(|| not_found(name))
}

/// List notification targets
#[utoipa::path(get, path = "/v1/notification-targets", tag = "notifications",
    params(Pagination), responses((status = 200, body = NotificationTargetPage)))]
async fn list_notification_targets(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<NotificationTargetPage>, ApiError> {
    ctx.check(LIST_PERMISSION, &ResourceRef::Root)?;
    let settings = app.notifier.store.read().await?;
    let views = settings
        .targets
        .into_iter()
        .map(|(name, target)| view_with_delivery(&app, &name, target));
    let (targets, next) = query.page.select(views.collect(), |target| target.name.clone());
    let mut page = NotificationTargetPage::default();
    page.targets = targets;
    page.next_page_token = next.map(String::from);
    Ok(Json(page))
}

/// Create notification target
///
/// It receives the present findings, and all later findings and events.
#[utoipa::path(post, path = "/v1/notification-targets", tag = "notifications",
    request_body = NotificationTargetCreate, responses((status = 201, body = NotificationTarget)))]
async fn create_notification_target(
    ctx: OpContext,
    State(app): State<App>,
    Json(request): Json<NotificationTargetCreate>,
) -> Result<(StatusCode, Json<NotificationTarget>), ApiError> {
    ctx.check(SET_PERMISSION, &ResourceRef::Root)?;
    let name: Name = request
        .name
        .parse()
        .map_err(|error| invalid(format!("invalid name: {error}")))?;
    let target = Target::new(request.kind, &request.settings)?;
    check_feature_level(&app, &request.settings).await?;
    let created = app.notifier.store.update(|settings| {
        // An error discards this change, so the checks can follow the insertion.
        let replaced = settings.targets.insert(name.to_string(), target.clone());
        if replaced.is_some() {
            let message = format!("notification target `{name}` already exists");
            return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                .hint("change it with `hearth notification target update`"));
        }
        if settings.targets.len() > MAX_TARGETS {
            let message = format!("the limit of {MAX_TARGETS} notification targets is reached");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete one first"));
        }
        Ok(())
    });
    created.await?;
    Ok((StatusCode::CREATED, Json(target.into_view(name.as_str()))))
}

/// Get notification target
#[utoipa::path(get, path = "/v1/notification-targets/{target}", tag = "notifications",
    params(("target" = String, Path, description = "Name of the target")), responses((status = 200, body = NotificationTarget)))]
async fn get_notification_target(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<([(HeaderName, HeaderValue); 1], Json<NotificationTarget>), ApiError> {
    ctx.check(LIST_PERMISSION, &ResourceRef::Root)?;
    let target = read_target(&app, &name).await?;
    // The ETag leaves out the delivery status, so that it changes only with the target's settings.
    let etag = hearth_api::etag_of(&target.clone().into_view(&name));
    Ok((
        [(header::ETAG, etag)],
        Json(view_with_delivery(&app, &name, target)),
    ))
}

/// Update notification target
#[utoipa::path(patch, path = "/v1/notification-targets/{target}", tag = "notifications",
    params(("target" = String, Path, description = "Name of the target")), request_body = NotificationSettings,
    responses((status = 200, body = NotificationTarget)))]
async fn update_notification_target(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    Json(update): Json<NotificationSettings>,
) -> Result<Json<NotificationTarget>, ApiError> {
    ctx.check(SET_PERMISSION, &ResourceRef::Root)?;
    check_feature_level(&app, &update).await?;
    let updated = app.notifier.store.update(|settings| {
        let target = settings.targets.get_mut(&name).ok_or_else(|| not_found(&name))?;
        *target = target.clone().with_update(update.clone())?;
        Ok(target.clone())
    });
    Ok(Json(view_with_delivery(&app, &name, updated.await?)))
}

/// Delete notification target
#[utoipa::path(delete, path = "/v1/notification-targets/{target}", tag = "notifications",
    params(("target" = String, Path, description = "Name of the target")), responses((status = 204)))]
async fn delete_notification_target(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    ctx.check(SET_PERMISSION, &ResourceRef::Root)?;
    app.notifier
        .store
        .update(|settings| settings.targets.remove(&name).ok_or_else(|| not_found(&name)))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Test notification target
///
/// Sends a test message at once, whatever the filters and silences.
#[utoipa::path(post, path = "/v1/notification-targets/{target}/test", tag = "notifications",
    params(("target" = String, Path, description = "Name of the target")),
    responses((status = 204), (status = 412, description = "The delivery failed, or a recipient was refused")))]
async fn test_notification_target(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    ctx.check(SET_PERMISSION, &ResourceRef::Root)?;
    let target = read_target(&app, &name).await?;
    app.notifier.send_test(&target, &app.node.probe()?).await?;
    Ok(StatusCode::NO_CONTENT)
}
