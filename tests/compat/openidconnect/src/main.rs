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
    // `-i` includes the status line and the headers in the output.
    command.args(["-sS", "-i", "--http1.1", "--max-time", "60", "--noproxy", "*"]);
    // The empty `Expect` header prevents an interim `100 Continue` response in that output.
    command.args(["-H", "Expect:", "--cacert", ca]);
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
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(request.body())?;
    }
    let output = child.wait_with_output()?;
    parse_response(&output.stdout)
}

/// Splits the output of `curl -i` into the status line, the headers and the body.
fn parse_response(output: &[u8]) -> Result<HttpResponse, std::io::Error> {
    const BLANK_LINE: &[u8] = b"\r\n\r\n";
    let no_response = || std::io::Error::other("curl got no answer");
    let head_length = output
        .windows(BLANK_LINE.len())
        .position(|window| window == BLANK_LINE)
        .ok_or_else(no_response)?;
    let head = String::from_utf8_lossy(&output[..head_length]).into_owned();
    let body = output[head_length + BLANK_LINE.len()..].to_vec();

    let mut lines = head.lines();
    let status = lines
        .next()
        .and_then(|line| line.split(' ').nth(1))
        .ok_or_else(no_response)?;
    let mut response = http::Response::builder().status(status);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        response = response.header(name, value);
    }
    response.body(body).map_err(std::io::Error::other)
}

/// Returns the value of the first query parameter called `name`, without decoding it.
fn query_parameter(url: &http::Uri, name: &str) -> Option<String> {
    let query = url.query()?;
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(key, _)| *key == name)?;
    Some(value.to_owned())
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
    let http_client = |request: HttpRequest| curl(ca, request);
    let provider = CoreProviderMetadata::discover(&IssuerUrl::new(issuer.clone())?, &http_client)?;

    // Authorization code flow with PKCE. First, the user signs in and is sent back with a code.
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
    ensure!(
        query_parameter(&callback, "state").as_ref() == Some(state.secret()),
        "wrong state: {callback}"
    );

    // Exchange the code for tokens, and verify the ID token's nonce and access token hash.
    let code = AuthorizationCode::new(query_parameter(&callback, "code").context("no code")?);
    let tokens = client
        .exchange_code(code)?
        .set_pkce_verifier(verifier)
        .request(&http_client)?;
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

    // The test that drives this program signs in as `root`.
    let user_info: CoreUserInfoClaims = client
        .user_info(tokens.access_token().clone(), Some(claims.subject().clone()))?
        .request(&http_client)?;
    ensure!(
        user_info.preferred_username().map(|name| name.as_str()) == Some("root"),
        "{user_info:?}"
    );

    // A refresh keeps the subject. The nonce is checked only in the first ID token.
    let first_refresh_token = tokens.refresh_token().context("no refresh token")?;
    let refreshed = client
        .exchange_refresh_token(first_refresh_token)?
        .request(&http_client)?;
    let accept_any_nonce = |_: Option<&Nonce>| Ok::<(), String>(());
    let refreshed_claims = refreshed
        .id_token()
        .context("no ID token")?
        .claims(&token_verifier, accept_any_nonce)?;
    ensure!(
        refreshed_claims.subject() == claims.subject(),
        "the subject changed"
    );

    // Each refresh replaces the refresh token with a successor. A client that lost the response may use the
    // old token again, but only until it has used the successor.
    let retried = client
        .exchange_refresh_token(first_refresh_token)?
        .request(&http_client)?;
    let successor = retried.refresh_token().context("no refresh token")?;
    let newest_tokens = client.exchange_refresh_token(successor)?.request(&http_client)?;
    let newest_refresh_token = newest_tokens.refresh_token().context("no refresh token")?;

    // The successor has now been used. Using the first token again revokes its whole family, which is all
    // the tokens that descend from the same sign-in.
    for (token, what) in [
        (first_refresh_token, "a reused refresh token"),
        (newest_refresh_token, "the newest token of a revoked family"),
    ] {
        let result = client.exchange_refresh_token(token)?.request(&http_client);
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
    let tokens = account.exchange_client_credentials()?.request(&http_client)?;
    ensure!(
        tokens.expires_in().is_some_and(|ttl| ttl.as_secs() <= 600),
        "the token lives too long"
    );

    // Device authorization flow, approved by the user.
    let device_url = DeviceAuthorizationUrl::new(format!("{issuer}/oauth2/device_authorization"))?;
    let device = CoreClient::from_provider_metadata(provider, ClientId::new("hearth-cli".to_owned()), None)
        .set_device_authorization_url(device_url);
    let authorization: openidconnect::core::CoreDeviceAuthorizationResponse =
        device.exchange_device_code().request(&http_client)?;
    let approval_url = authorization.verification_uri_complete().context("no address")?;
    open_in_browser(approval_url.secret())?;
    let timeout = None;
    let tokens = device.exchange_device_access_token(&authorization)?.request(
        &http_client,
        std::thread::sleep,
        timeout,
    )?;
    ensure!(tokens.refresh_token().is_some(), "no refresh token");
    println!("done");
    Ok(())
}
