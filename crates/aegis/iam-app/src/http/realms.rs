//! Keycloak's paths. A request to `/realms/NAME/...` is rewritten to the endpoint of Aegis that does the same
//! job, and is marked with the realm.

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use hearth_api::Json;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::redirect;
use iam_client::wire::DEVICE_GRANT;
use serde_json::{Value, json};

use super::oauth::{Credentials, FormCredentials, OAuthErrorResponse, server_metadata};
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::openid::authorize::REALM_PARAMETER;
use crate::state::clients::Realm;

/// The path to which the request for a realm's description is rewritten.
pub const DESCRIPTION_PATH: &str = "/.well-known/realm";
const AUTHORIZE_PATH: &str = "/oauth2/authorize";

/// An endpoint of a realm.
struct Endpoint {
    /// The path below the realm's.
    path: &'static str,
    /// The endpoint of Aegis that serves it.
    target: &'static str,
    /// The member of the discovery document that names it.
    metadata: Option<&'static str>,
}

const fn endpoint(path: &'static str, target: &'static str, metadata: Option<&'static str>) -> Endpoint {
    Endpoint {
        path,
        target,
        metadata,
    }
}

#[rustfmt::skip]
const ENDPOINTS: [Endpoint; 12] = [
    endpoint("", DESCRIPTION_PATH, None),
    endpoint("/.well-known/openid-configuration", "/.well-known/openid-configuration", None),
    endpoint("/.well-known/oauth-authorization-server", "/.well-known/oauth-authorization-server", None),
    endpoint("/account", "/account", None),
    endpoint("/protocol/openid-connect/auth", AUTHORIZE_PATH, Some("authorization_endpoint")),
    endpoint("/protocol/openid-connect/auth/device", "/oauth2/device_authorization", Some("device_authorization_endpoint")),
    endpoint("/protocol/openid-connect/certs", "/jwks.json", Some("jwks_uri")),
    endpoint("/protocol/openid-connect/logout", "/oauth2/logout", Some("end_session_endpoint")),
    endpoint("/protocol/openid-connect/revoke", "/oauth2/revoke", Some("revocation_endpoint")),
    endpoint("/protocol/openid-connect/token", "/oauth2/token", Some("token_endpoint")),
    endpoint("/protocol/openid-connect/token/introspect", "/oauth2/introspect", Some("introspection_endpoint")),
    endpoint("/protocol/openid-connect/userinfo", "/oauth2/userinfo", Some("userinfo_endpoint")),
];

/// The realm whose path a request came to.
#[derive(Clone)]
pub(super) struct RealmName(pub(super) String);

/// Appends the realm's name to the query of an authorization request. The query is all that travels through
/// the sign-in and consent pages.
#[must_use]
pub fn with_realm_parameter(query: &str, realm: &str) -> String {
    format!("{query}&{REALM_PARAMETER}={}", redirect::encode(realm))
}

/// Returns the new path and query for a request below `/realms/`, and the realm if an endpoint serves it.
fn resolve(uri: &Uri) -> Option<(String, Option<RealmName>)> {
    // Before version 17, all of Keycloak's paths began with `/auth`.
    let path = uri.path().strip_prefix("/auth").unwrap_or(uri.path());
    let below_realms = path.strip_prefix("/realms/")?;
    let (encoded_name, rest) = below_realms.split_at(below_realms.find('/').unwrap_or(below_realms.len()));
    let query = uri.query().unwrap_or_default();
    let Some(endpoint) = ENDPOINTS
        .iter()
        .find(|endpoint| endpoint.path == rest.trim_end_matches('/'))
    else {
        return Some((format!("{path}?{query}"), None));
    };

    // In a path, `+` is not a space.
    let name = redirect::decode(&encoded_name.replace('+', "%2B"))?;
    let query = match endpoint.target {
        AUTHORIZE_PATH => with_realm_parameter(query, &name),
        _ => query.to_owned(),
    };
    Some((format!("{}?{query}", endpoint.target), Some(RealmName(name))))
}

/// Middleware that must run before the request is routed.
pub(super) async fn rewrite(mut request: Request) -> Request {
    let Some((path_and_query, realm)) = resolve(request.uri()) else {
        return request;
    };
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = path_and_query.trim_end_matches('?').parse().ok();
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
        if let Some(realm) = realm {
            request.extensions_mut().insert(realm);
        }
    }
    request
}

/// Returns a realm's discovery document.
pub(super) async fn metadata(aegis: &Aegis, realm: &Realm) -> Result<Value, ApiError> {
    // The endpoints may be at a node's own address, but `issuer` must be the one in tokens.
    let base_url = realm.record.url(aegis.base_url());
    let mut document = server_metadata(&base_url);
    document["issuer"] = realm.record.url(aegis.issuer()).into();
    for endpoint in &ENDPOINTS {
        if let Some(member) = endpoint.metadata {
            document[member] = format!("{base_url}{}", endpoint.path).into();
        }
    }
    document["check_session_iframe"] =
        format!("{base_url}/protocol/openid-connect/login-status-iframe.html").into();
    document["id_token_signing_alg_values_supported"] = json!(["RS256"]);
    document["grant_types_supported"] = json!([
        "authorization_code",
        "refresh_token",
        "client_credentials",
        DEVICE_GRANT
    ]);

    let scopes = aegis.available_scopes(Some(&realm.record.name)).await?;
    let names = scopes
        .iter()
        .filter(|scope| scope.include_in_token_scope)
        .map(|scope| scope.name.as_str());
    document["scopes_supported"] = ["openid"].into_iter().chain(names).collect();
    Ok(document)
}

/// Describes a realm as Keycloak does. Older libraries read the public key here.
pub async fn description(aegis: Aegis) -> Result<Json<Value>, ApiError> {
    let Some(realm) = aegis.current_realm().await? else {
        return Err(ApiError::new(
            ErrorKind::NotFound,
            "a realm is described at /realms/NAME",
        ));
    };
    let base_url = realm.record.url(aegis.base_url());
    let key = aegis
        .realm_signing_key(&realm, &realm.record.url(aegis.issuer()))
        .await?;
    Ok(Json(json!({
        "realm": realm.record.name,
        "public_key": key.public_base64(),
        "token-service": format!("{base_url}/protocol/openid-connect"),
        "account-service": format!("{base_url}/account"),
        "tokens-not-before": 0,
    })))
}

/// Ends the session of the refresh token in `form`, which is how Keycloak's libraries sign a user out without
/// a browser. Returns `None` for any other logout request.
#[hearth_service::boxed]
pub async fn sign_out_by_refresh_token(
    aegis: &Aegis,
    caller: &Caller,
    headers: &HeaderMap,
    form: &str,
) -> Option<Response> {
    aegis.realm_name()?;
    let fields: std::collections::HashMap<_, _> = url::form_urlencoded::parse(form.as_bytes()).collect();
    let field = |name: &str| fields.get(name).map(AsRef::as_ref);
    let token = field("refresh_token")?;
    let form_credentials = FormCredentials {
        id: field("client_id"),
        secret: field("client_secret"),
        assertion: field("client_assertion"),
        assertion_type: field("client_assertion_type"),
    };
    let sign_out = async {
        let client = Credentials::read(headers, &form_credentials)?
            .authenticate(aegis)
            .await?;
        aegis.sign_out_by_refresh_token(&client, token, caller).await?;
        Ok::<_, OAuthErrorResponse>(StatusCode::NO_CONTENT)
    };
    Some(sign_out.await.into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_endpoints_are_rewritten() {
        let resolved = |path: &str| {
            let (target, realm) = resolve(&path.parse().unwrap())?;
            Some(format!(
                "{target} {}",
                realm.map(|realm| realm.0).unwrap_or_default()
            ))
        };
        for (path, expected) in [
            (
                "/realms/a%20b+c/protocol/openid-connect/token",
                "/oauth2/token? a b+c",
            ),
            ("/auth/realms/shop/", "/.well-known/realm? shop"),
            (
                "/realms/shop/protocol/openid-connect/auth?x=1",
                "/oauth2/authorize?x=1&hearth_realm=shop shop",
            ),
            ("/auth/realms/shop/v1/users", "/realms/shop/v1/users? "),
        ] {
            assert_eq!(resolved(path).as_deref(), Some(expected));
        }
        for other in ["/v1/realms/shop", "/realms", "/authrealms/shop", "/oauth2/token"] {
            assert_eq!(resolved(other), None, "{other}");
        }
    }
}
