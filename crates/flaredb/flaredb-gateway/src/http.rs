//! The REST interface, and its calls about databases.

use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{FromRef, Path, State};
use axum::{Json, Router};
use flaredb_client::gateway::{DatabaseDetail, DatabaseList};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{Authorizer, OpContext};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::catalog::Catalog;
use crate::keys;

const DESCRIBED: &str = "the interface is described in openapi/flaredb.json";

/// What handlers share.
#[derive(Clone, FromRef)]
pub(crate) struct App {
    pub(crate) authorizer: Authorizer,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) public_pd: Arc<[String]>,
}

#[derive(OpenApi)]
#[openapi(info(
    title = "FlareDB",
    description = "Tenants' databases and their raw keys. Requests need a bearer token or an API key of Aegis. Errors have \
        the body `{\"error\": {kind, message, hint, request_id}}`.",
    license(name = "Apache-2.0", identifier = "Apache-2.0")
))]
struct Api;

fn api() -> OpenApiRouter<App> {
    OpenApiRouter::with_openapi(Api::openapi())
        .routes(routes!(list_databases))
        .routes(routes!(get_database))
        .routes(routes!(keys::list_keys))
        .routes(routes!(keys::get_key, keys::put_key, keys::delete_key))
}

/// All routes, and `others` beside them.
pub(crate) fn router(app: App, others: Router) -> Router {
    Router::from(api())
        .with_state(app)
        .merge(others)
        .fallback(async || {
            ApiError::new(ErrorKind::NotFound, "there is nothing at this address")
                .hint(format!("a slash in a key is written %2F; {DESCRIBED}"))
        })
}

pub(crate) fn unreadable(why: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        ErrorKind::InvalidArgument,
        format!("the request cannot be read: {why}"),
    )
    .hint(DESCRIBED)
}

/// Lists the databases that the caller may see (`db.database.get`).
#[utoipa::path(get, path = "/v1/databases", tag = "databases", responses((status = 200, body = DatabaseList)))]
async fn list_databases(ctx: OpContext, State(app): State<App>) -> Result<Json<DatabaseList>, ApiError> {
    let items = app
        .catalog
        .list(&ctx)
        .await?
        .into_iter()
        .map(Into::into)
        .collect();
    Ok(Json(DatabaseList { items }))
}

/// Shows a database: its limits, what it holds, where TiKV's clients reach it (`db.database.get`).
#[utoipa::path(get, path = "/v1/databases/{name}", tag = "databases", params(("name" = String, Path)),
    responses((status = 200, body = DatabaseDetail), (status = 404, description = "There is none that the caller may see")))]
async fn get_database(
    ctx: OpContext,
    State(app): State<App>,
    name: Result<Path<String>, PathRejection>,
) -> Result<Json<DatabaseDetail>, ApiError> {
    Ok(Json(DatabaseDetail {
        database: app.catalog.find(&ctx, &name.map_err(unreadable)?).await?.into(),
        pd: app.public_pd.to_vec(),
    }))
}

#[cfg(test)]
mod tests {
    /// `UPDATE_EXPECT=1` writes it anew.
    #[test]
    fn the_committed_description_is_current() {
        let text = super::api().into_openapi().to_pretty_json().unwrap() + "\n";
        expect_test::expect_file!["../../../../openapi/flaredb.json"].assert_eq(&text);
    }
}
