//! The router of the REST API, and the handlers that list and get databases.

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, header};
use chainfire_client::Client;
use flaredb_client::gateway::{DatabaseDescription, DatabaseView};
use hearth_api::routes;
use hearth_api::{Api, Json, ListQuery, Pagination, Path, RequestStore};
use hearth_service::error::ApiError;
use hearth_service::rest::Labeled;
use hearth_service::tasks::Tasks;
use hearth_types::PageToken;
use iam_client::OpContext;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use crate::app::App;
use crate::{keys, manage};

/// Idempotency records: the only prefix in Chainfire that the gateway may write.
const IDEMPOTENCY_PREFIX: &str = "/flaredb/v1/requests/";

fn api() -> Api<App> {
    let routes = OpenApiRouter::new()
        .routes(routes!(list_databases, manage::create_database))
        .routes(routes!(
            get_database,
            manage::update_database,
            manage::delete_database
        ))
        .routes(routes!(keys::list_keys))
        .routes(routes!(keys::get_key, keys::put_key, keys::delete_key));
    Api::new("FlareDB", "Tenant databases and their keys.", routes)
        .edit_document(|document| {
            hearth_api::labels::add_to_schemas(document, &["DatabaseView"]);
            document["components"]["schemas"]["DatabaseView"]["properties"]["labels"]["description"] =
                "Only in lists. Other responses have `labels` beside `database`.".into();
        })
        .body_limit(keys::MAX_VALUE_BYTES)
        .data_plane(&["/v1/databases/{name}/keys"])
        // The value is optional in the OpenAPI document, because a PUT without a body stores the empty value.
        .edit_document(|document| {
            document["paths"]["/v1/databases/{name}/keys/{key}"]["put"]["requestBody"]["required"] =
                false.into();
        })
}

/// Builds the router of the REST API, merged with `extra_routes`.
pub(crate) fn router(app: App, chainfire: &Client, tasks: &Tasks, extra_routes: Router) -> Router {
    let authorizer = app.authorizer.clone();
    let requests = RequestStore::new(chainfire, IDEMPOTENCY_PREFIX, tasks, move |parts| {
        authorizer.caller_scope(parts)
    });
    api().into_router(app, requests, extra_routes)
}

/// A page of databases.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = DatabaseList)]
struct DatabasePage {
    /// The databases that the caller may see, sorted by name.
    #[schema(value_type = Vec<DatabaseView>)]
    items: Vec<Labeled<DatabaseView>>,
    /// The `page_token` of the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    next_page_token: Option<PageToken>,
}

/// List databases
///
/// Returns the databases on which the caller has `db.database.get`. Without `limit` all are returned.
#[utoipa::path(get, path = "/v1/databases", tag = "databases", params(Pagination),
    responses((status = 200, body = DatabasePage)))]
async fn list_databases(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<DatabasePage>, ApiError> {
    let databases = app.catalog.list(&ctx).await?;
    let (page, next_page_token) = query.page.select(databases, |database| database.name.clone());
    let mut all_labels = app.labels().await?;
    let items = page.into_iter().map(|database| {
        let labels = all_labels.remove(&database.keyspace).unwrap_or_default();
        Labeled::new(database.into(), labels)
    });
    Ok(Json(DatabasePage {
        items: items.collect(),
        next_page_token,
    }))
}

/// Get database
///
/// Returns its quotas, its usage and the endpoints for TiKV clients. Requires `db.database.get`.
#[utoipa::path(get, path = "/v1/databases/{name}", tag = "databases",
    params(("name" = String, Path, description = "Name of the database.")),
    responses((status = 200, body = DatabaseDescription),
        (status = 404, description = "The database does not exist, or the caller may not see it")))]
async fn get_database(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<([(HeaderName, HeaderValue); 1], Json<DatabaseDescription>), ApiError> {
    let mut detail = app.catalog.describe(&ctx, &name, &app.public_pd).await?;
    detail.labels = app
        .labels()
        .await?
        .remove(&detail.database.keyspace)
        .unwrap_or_default();
    let view = &detail.database;
    // The ETag excludes the database's size, so that writing keys does not make an `If-Match` fail.
    let etag = hearth_api::etag_of(&(
        view.keyspace,
        &view.project,
        view.quota_bytes,
        view.quota_rps,
        view.generation,
        detail.gc_life_time_s,
        &detail.labels,
    ));
    Ok(([(header::ETAG, etag)], Json(detail)))
}

#[cfg(test)]
mod tests {
    /// Run with `UPDATE_EXPECT=1` to regenerate the file.
    #[test]
    fn committed_openapi_document_is_up_to_date() {
        let text = super::api().into_document_text();
        expect_test::expect_file!["../../../../openapi/flaredb.json"].assert_eq(&text);
        let no_problems: [&str; 0] = [];
        assert_eq!(hearth_api::lint(&super::api().into_document()), no_problems);
    }
}
