//! The HTTP layer. Handlers parse the request, call the application and build the response; the application
//! makes all decisions.
//!
//! The router and the OpenAPI document are generated from the same list of endpoints, so they cannot diverge.
//! Each endpoint needs a row in `tests/permissions.txt`.

mod admin;
mod applications;
mod audit;
mod authorities;
mod authorization;
mod browser;
mod client_scopes;
mod clients;
mod document;
mod feature_level;
mod federation;
mod identity;
mod issuers;
mod keys;
mod listing;
mod previous_cli;
mod projects;
mod realms;
mod responses;
mod scim;
mod sessions;
mod settings;
mod upload;
mod users;

use axum::Router;
use axum::routing::get;
use hearth_api::{Api, RequestStore, TimeUnit, routes};
use iam_app::http::{self, MAX_BODY_BYTES, branding, pages};
use iam_app::{Aegis, MAX_LOGO_BYTES};
use iam_client::wire::people::MAX_IMPORT_BYTES;
use utoipa_axum::router::OpenApiRouter;

fn endpoints() -> OpenApiRouter<Aegis> {
    http::endpoints()
        .merge(browser::endpoints())
        .routes(routes!(identity::bootstrap))
        .routes(routes!(identity::sign_in))
        .routes(routes!(identity::whoami))
        .routes(routes!(identity::change_password))
        .routes(routes!(authorization::narrow))
        .routes(routes!(admin::list_roles, authorization::create_role))
        .routes(routes!(
            authorization::get_role,
            authorization::change_role,
            authorization::delete_role
        ))
        .routes(routes!(admin::list_organisations, admin::create_organisation))
        .routes(routes!(admin::list_projects, admin::create_project))
        .routes(routes!(authorization::list_folders, authorization::create_folder))
        .routes(routes!(
            authorization::get_folder,
            authorization::move_folder,
            authorization::delete_folder
        ))
        .routes(routes!(
            admin::get_project,
            authorization::move_project,
            projects::delete_project
        ))
        .merge(projects::endpoints())
        .routes(routes!(admin::delete_organisation))
        .routes(routes!(sessions::own))
        .routes(routes!(sessions::end_own))
        .routes(routes!(sessions::of_user))
        .routes(routes!(sessions::end_of_user))
        .merge(users::endpoints())
        .merge(settings::endpoints())
        .merge(feature_level::endpoints())
        .routes(routes!(
            identity::list_service_accounts,
            identity::create_service_account
        ))
        .routes(routes!(
            identity::get_service_account,
            identity::update_service_account,
            identity::delete_service_account
        ))
        .routes(routes!(identity::create_secret))
        .routes(routes!(clients::list_clients, clients::create_client))
        .routes(routes!(
            clients::get_client,
            clients::update_client,
            clients::delete_client
        ))
        .routes(routes!(clients::create_client_secret))
        .routes(routes!(clients::get_client_keys, clients::set_client_keys))
        .routes(routes!(clients::get_account_keys, clients::set_account_keys))
        .merge(client_scopes::endpoints())
        .merge(realms::endpoints())
        .routes(routes!(keys::list, keys::create))
        .routes(routes!(keys::revoke))
        .routes(routes!(admin::list_bindings, admin::create_binding))
        .routes(routes!(admin::delete_binding))
        .routes(routes!(authorization::list_denies, authorization::create_deny))
        .routes(routes!(authorization::delete_deny))
        .routes(routes!(authorization::get_boundary, authorization::set_boundary))
        .routes(routes!(authorization::who_can))
        .routes(routes!(authorization::what_can))
        .routes(routes!(authorization::on_which))
        .routes(routes!(authorization::simulate))
        .routes(routes!(applications::list_applications))
        .routes(routes!(
            applications::get_application,
            applications::set_application,
            applications::delete_application
        ))
        .routes(routes!(audit::list))
        .routes(routes!(audit::checkpoint))
        .routes(routes!(audit::records))
        .routes(routes!(admin::rotate_signing_key))
        .routes(routes!(
            issuers::list_issuers,
            issuers::add_issuer,
            issuers::delete_issuer
        ))
        .routes(routes!(admin::renew_certificate))
        .routes(routes!(admin::issue_certificate))
        .routes(routes!(admin::create_database_certificate))
        .routes(routes!(
            authorities::show_authorities,
            authorities::change_authority
        ))
        .routes(routes!(authorities::note_standing))
        .routes(routes!(
            authorities::get_key_rotation,
            authorities::rotate_cluster_keys
        ))
        .routes(routes!(authorities::get_seal_keyring))
        .routes(routes!(federation::list_providers))
        .routes(routes!(
            federation::get_provider,
            federation::set_provider,
            federation::update_provider,
            federation::delete_provider
        ))
        .routes(routes!(
            federation::list_links,
            federation::create_link,
            federation::delete_link
        ))
        .routes(routes!(federation::create_vm_token))
}

fn api() -> Api<Aegis> {
    let description = "Identity and access management of a Hearth cluster. A subject is `user/NAME`, \
        `service-account/PROJECT/NAME`, `group/NAME` or `workload/PATH`. A scope is `root`, `organisation/NAME`, \
        `folder/ORGANISATION/NAME` or `project/NAME`.";
    // In the lists below, anything that starts with `/` is a path prefix. Anything else is an operation ID,
    // which is usually the name of the handler.
    let mut api = Api::new("Aegis", description, endpoints())
        // Chainfire, the cluster's key-value store, reserves some space for essential operations, so that
        // they still work when the store is nearly full. All operations are essential, except those below.
        .essential(&["/"])
        // Tenants can add data with these operations, and recovering from an outage does not need them.
        .inessential(&[
            "create_folder",
            "create_project",
            "create_service_account",
            "create_client",
            "create_client_scope",
            "add_own_ssh_key",
            "add_user_ssh_key",
            "create_organisation",
            "set_application",
            "set_logo",
            "import_users",
            "set_user_attributes",
        ])
        .body_limit(MAX_BODY_BYTES)
        .body_limit_of(&["/scim/v2/Groups"], scim::MAX_GROUP_BODY_BYTES as u64)
        .body_limit_of(&["set_logo"], MAX_LOGO_BYTES as u64)
        .body_limit_of(&["import_users"], MAX_IMPORT_BYTES as u64)
        // Operations that write no audit record of their own, each group with its reason.
        .unaudited(
            &["/access/", "/v1/search/", "check", "simulate"],
            "changes nothing",
        )
        .unaudited(
            &["narrow", "create_vm_token"],
            "issues a short-lived token that grants nothing new",
        )
        .unaudited(&["note_standing"], "a process's periodic status report")
        .unaudited(
            &[
                "/oauth2/",
                "/account",
                "/consent",
                "/device",
                "/passkey",
                "/second-factor",
                "/sign-",
            ],
            "a step of a sign-in or account page; Aegis records the sign-in or change that results",
        )
        // These paths need no bearer token.
        .public("/v1/bootstrap")
        .public("/v1/sessions")
        // Responses get derived fields: an alias of `next_page`, and each Unix time again in RFC 3339. The
        // two `verbatim` paths are exempt, because their responses are signed.
        .verbatim("/v1/audit/records")
        .verbatim("/v1/audit/checkpoint")
        .alias("next_page", "next_page_token")
        .timestamp("created_ms", TimeUnit::Milliseconds, "created_at")
        .timestamp("deleted_ms", TimeUnit::Milliseconds, "deleted_at")
        .timestamp("expires_s", TimeUnit::Seconds, "expires_at")
        .timestamp("began_ms", TimeUnit::Milliseconds, "started_at")
        .timestamp("end_ms", TimeUnit::Milliseconds, "expires_at")
        .timestamp("time_ms", TimeUnit::Milliseconds, "time")
        .timestamp("adopted_ms", TimeUnit::Milliseconds, "adopted_at")
        .references(iam_app::references::KINDS, |aegis| Box::new(aegis.clone()))
        // The ID of a live project must not become its name, which would select a deleted project.
        .unresolved(&["undelete_project"])
        .edit_document(audit::keep_schema_names)
        .edit_document(document::complete);

    // The routes of external protocols, such as OAuth, keep their own formats and need no bearer token by
    // default. A route that does need a token declares that itself.
    for (prefix, _) in document::PROTOCOLS {
        api = api.protocol(prefix).public(prefix);
    }
    api
}

/// Returns the OpenAPI document in the form that is committed to the repository.
#[must_use]
pub fn openapi() -> String {
    api().into_document_text()
}

/// Builds the router for the API and merges the `health` routes into it. `requests` stores the responses to
/// requests that have an idempotency key.
pub fn router(aegis: Aegis, requests: RequestStore, health: Router) -> Router {
    let stateful_routes = scim::router()
        .merge(browser::console::router())
        .merge(browser::session_check::router())
        .merge(http::forward_auth::router())
        .route("/", get(branding::start_page))
        .route("/internal/stranded", get(projects::list_stranded_projects))
        .route("/internal/directories", get(settings::failing_directories))
        .route("/internal/outdated-clients", get(clients::clients_needing_import))
        .route(http::realms::DESCRIPTION_PATH, get(http::realms::description))
        .route("/logo", get(branding::logo));
    let undocumented_routes = health
        .merge(stateful_routes.with_state(aegis.clone()))
        .merge(http::grpc(&aegis))
        .route("/pages.css", get(pages::style))
        .route("/passkeys.js", get(browser::passkeys::script));
    let router = api().into_router(aegis.clone(), requests, undocumented_routes);
    http::with_layers(router, aegis)
}
