//! An OAuth client that signs users in with Aegis through the `openidconnect` crate, following the crate's
//! documentation. The crate accepts any HTTP client. This program uses `curl`, to avoid building a second TLS
//! library.
//!
//! The arguments are the issuer, the CA file, the secret of the client `wiki`, and the ID and secret of a
//! service account. The program prints each URL that the user must open, and reads the URL at which the
//! browser ended up. Its last line of output is `done`.

use std::io::{BufRead as _, Write as _};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, anyhow, ensure};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreErrorResponseType, CoreProviderMetadata, CoreUserInfoClaims,
};
use openidconnect::{
    AccessTokenHash, AuthorizationCode, ClientId, ClientSecret, CsrfToken, DeviceAuthorizationUrl,
    HttpRequest, HttpResponse, IssuerUrl, Nonce, OAuth2TokenResponse as _, PkceCodeChallenge, RedirectUrl,
    RequestTokenError, Scope, TokenResponse as _, http,
};

const CALLBACK: &str = "https://wiki.example/cb";

/// Sends an HTTP request with `curl`.
fn curl(ca: &str, request: HttpRequest) -> Result<HttpResponse, std::io::Error> {
    let mut command = Command::new("curl");
    command.args([
        "-sS",
        "-i",
        "--http1.1",
        "--max-time",
        "60",
        "--noproxy",
        "*",
        "-H",
        "Expect:",
        "--cacert",
        ca,
    ]);
    command.args(["-X", request.method().as_str(), "--data-binary", "@-"]);
    for (name, value) in request.headers() {
        command
            .arg("-H")
            .arg(format!("{name}: {}", value.to_str().unwrap_or_default()));
    }
    let mut child = command
        .arg(request.uri().to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    child
        .stdin
        .take()
        .map(|mut input| input.write_all(request.body()))
        .transpose()?;
    let output = child.wait_with_output()?;

    // Split the output into the status line, the headers and the body.
    let no_response = || std::io::Error::other("curl got no answer");
    let end = output
        .stdout
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .ok_or_else(no_response)?;
    let head = String::from_utf8_lossy(&output.stdout[..end]).into_owned();
    let mut lines = head.lines();
    let status = lines
        .next()
        .and_then(|line| line.split(' ').nth(1))
        .ok_or_else(no_response)?;
    let mut response = http::Response::builder().status(status);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        response = response.header(name, value);
    }
    response
        .body(output.stdout[end + 4..].to_vec())
        .map_err(std::io::Error::other)
}

/// Prints a URL for the user to open, and reads the URL at which the browser ended up.
fn open_in_browser(url: &str) -> Result<String> {
    println!("{url}");
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [issuer, ca, secret, account_id, account_secret] = arguments.as_slice() else {
        return Err(anyhow!("five arguments"));
    };
    let http = |request: HttpRequest| curl(ca, request);
    let provider = CoreProviderMetadata::discover(&IssuerUrl::new(issuer.clone())?, &http)?;

    // Authorization code flow with PKCE. Verify the ID token's nonce and access token hash, fetch the user
    // info, and refresh the tokens.
    let client = CoreClient::from_provider_metadata(
        provider.clone(),
        ClientId::new("wiki".to_owned()),
        Some(ClientSecret::new(secret.clone())),
    )
    .set_redirect_uri(RedirectUrl::new(CALLBACK.to_owned())?);
    let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
    let (url, state, nonce) = client
        .authorize_url(
            CoreAuthenticationFlow::AuthorizationCode,
            CsrfToken::new_random,
            Nonce::new_random,
        )
        .add_scope(Scope::new("profile".to_owned()))
        .set_pkce_challenge(challenge)
        .url();
    let callback: http::Uri = open_in_browser(url.as_str())?.parse()?;
    let value = |name: &str| {
        let pairs = callback
            .query()
            .unwrap_or_default()
            .split('&')
            .filter_map(|pair| pair.split_once('='));
        pairs
            .into_iter()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value.to_owned())
    };
    ensure!(
        value("state").as_ref() == Some(state.secret()),
        "wrong state: {callback}"
    );

    let code = AuthorizationCode::new(value("code").context("no code")?);
    let tokens = client
        .exchange_code(code)?
        .set_pkce_verifier(verifier)
        .request(&http)?;
    let id_token = tokens.id_token().context("no ID token")?;
    let token_verifier = client.id_token_verifier();
    let claims = id_token.claims(&token_verifier, &nonce)?;
    let hash = AccessTokenHash::from_token(
        tokens.access_token(),
        id_token.signing_alg()?,
        id_token.signing_key(&token_verifier)?,
    )?;
    ensure!(
        claims.access_token_hash() == Some(&hash),
        "wrong access token hash"
    );

    let user_info: CoreUserInfoClaims = client
        .user_info(tokens.access_token().clone(), Some(claims.subject().clone()))?
        .request(&http)?;
    ensure!(
        user_info.preferred_username().map(|name| name.as_str()) == Some("root"),
        "{user_info:?}"
    );

    let refresh = tokens.refresh_token().context("no refresh token")?;
    let refreshed = client.exchange_refresh_token(refresh)?.request(&http)?;
    let refreshed_claims = refreshed
        .id_token()
        .context("no ID token")?
        .claims(&token_verifier, |_: Option<&Nonce>| Ok(()))?;
    ensure!(
        refreshed_claims.subject() == claims.subject(),
        "the subject changed"
    );

    // A client that lost the response may repeat the request, until it has used the successor.
    let retried = client.exchange_refresh_token(refresh)?.request(&http)?;
    let successor = retried.refresh_token().context("no refresh token")?;
    let last = client.exchange_refresh_token(successor)?.request(&http)?;
    let last = last.refresh_token().context("no refresh token")?;
    for (token, what) in [
        (refresh, "a reused refresh token"),
        (last, "the newest token of a revoked family"),
    ] {
        let result = client.exchange_refresh_token(token)?.request(&http);
        let refused = matches!(&result, Err(RequestTokenError::ServerResponse(error))
            if *error.error() == CoreErrorResponseType::InvalidGrant);
        ensure!(refused, "{what} was not refused with invalid_grant: {result:?}");
    }

    // Client credentials flow for a service account.
    let account = CoreClient::from_provider_metadata(
        provider.clone(),
        ClientId::new(account_id.clone()),
        Some(ClientSecret::new(account_secret.clone())),
    );
    let tokens = account.exchange_client_credentials()?.request(&http)?;
    ensure!(
        tokens.expires_in().is_some_and(|ttl| ttl.as_secs() <= 600),
        "the token lives too long"
    );

    // Device authorization flow, approved by the user.
    let device = CoreClient::from_provider_metadata(provider, ClientId::new("hearth-cli".to_owned()), None)
        .set_device_authorization_url(DeviceAuthorizationUrl::new(format!(
            "{issuer}/oauth2/device_authorization"
        ))?);
    let authorization: openidconnect::core::CoreDeviceAuthorizationResponse =
        device.exchange_device_code().request(&http)?;
    open_in_browser(
        authorization
            .verification_uri_complete()
            .context("no address")?
            .secret(),
    )?;
    let tokens =
        device
            .exchange_device_access_token(&authorization)?
            .request(&http, std::thread::sleep, None)?;
    ensure!(tokens.refresh_token().is_some(), "no refresh token");
    println!("done");
    Ok(())
}
