//! The REST interface: routes, and how requests are read.

mod console;
mod events;
mod extract;
mod images;
mod networks;
mod nodes;
mod operations;
mod orphans;
mod projects;
mod security;
mod vm_create;
mod vms;
mod volumes;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use hearth_service::error::{ApiError, ErrorKind};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::app::App;

/// Largest JSON body: 32 SSH keys of 16 KiB, 32 KiB of user data, and some air.
const MAX_JSON_BYTES: usize = 1 << 20;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "PlasmaVMC",
        description = "Virtual machines, images and nodes. Every request needs a bearer token of Aegis. Errors have \
            the body `ErrorBody`: what happened, why, and what to do.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    modifiers(&Bearer)
)]
struct Api;

struct Bearer;

impl utoipa::Modify for Bearer {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
        let scheme = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
        let components = api.components.get_or_insert_default();
        components.add_security_scheme("bearer", scheme);
        api.security = Some(vec![SecurityRequirement::new::<_, [&str; 0], &str>("bearer", [])]);
    }
}

fn api() -> (Router<App>, utoipa::openapi::OpenApi) {
    OpenApiRouter::with_openapi(Api::openapi())
        .routes(routes!(vms::create, vms::list))
        .routes(routes!(vms::get, vms::delete))
        .routes(routes!(vms::usage))
        .routes(routes!(vms::start))
        .routes(routes!(vms::stop))
        .routes(routes!(vms::reset))
        .routes(routes!(vms::migrate))
        .routes(routes!(vms::pause))
        .routes(routes!(vms::resume))
        .routes(routes!(vms::rescue))
        .routes(routes!(vms::unrescue))
        .routes(routes!(console::open))
        .routes(routes!(console::vnc))
        .routes(routes!(console::backup))
        .routes(routes!(operations::list))
        .routes(routes!(operations::get))
        .routes(routes!(events::follow))
        .routes(routes!(images::list))
        .routes(routes!(images::get, images::import, images::delete))
        .routes(routes!(images::list_in_project))
        .routes(routes!(
            images::get_in_project,
            images::import_in_project,
            images::delete_in_project
        ))
        .routes(routes!(images::publish))
        .routes(routes!(images::unpublish))
        .routes(routes!(nodes::list))
        .routes(routes!(nodes::get, nodes::update, nodes::delete))
        .routes(routes!(nodes::vms))
        .routes(routes!(orphans::list))
        .routes(routes!(orphans::adopt))
        .routes(routes!(orphans::delete))
        .routes(routes!(volumes::create, volumes::list))
        .routes(routes!(volumes::get, volumes::delete))
        .routes(routes!(volumes::attach))
        .routes(routes!(volumes::detach))
        .routes(routes!(volumes::resize))
        .routes(routes!(projects::get_quota, projects::set_quota))
        .routes(routes!(projects::create_group, projects::list_groups))
        .routes(routes!(projects::get_group, projects::delete_group))
        .routes(routes!(networks::create, networks::list))
        .routes(routes!(networks::get, networks::delete))
        .routes(routes!(security::create, security::list))
        .routes(routes!(security::get, security::delete))
        .routes(routes!(security::change_rules))
        .routes(routes!(security::set_groups))
        .routes(routes!(projects::explain_creation))
        .routes(routes!(projects::explain_vm))
        .split_for_parts()
}

/// All routes of the REST interface, and `others` beside them.
pub(crate) fn router(app: App, others: Router) -> Router {
    let (router, _) = api();
    router
        .layer(DefaultBodyLimit::max(MAX_JSON_BYTES))
        .method_not_allowed_fallback(async || {
            ApiError::new(ErrorKind::Unimplemented, "this address does not take that method")
                .hint("the interface is described in openapi/plasmavmc.json")
        })
        .with_state(app)
        .merge(others)
        // Last, because the gRPC routes bring a fallback of their own.
        .fallback(async || {
            ApiError::new(ErrorKind::NotFound, "there is nothing at this address")
                .hint("the interface is described in openapi/plasmavmc.json")
        })
}

/// The OpenAPI description, JSON, as it is committed in `openapi/plasmavmc.json`.
///
/// # Errors
/// Never in practice: every part of it has a JSON form.
pub fn openapi_json() -> Result<String, serde_json::Error> {
    let (_, mut openapi) = api();
    vm_create::describe(&mut openapi);
    Ok(openapi.to_pretty_json()? + "\n")
}
