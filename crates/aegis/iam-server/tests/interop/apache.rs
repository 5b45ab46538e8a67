//! Apache httpd with mod_auth_openidc, including back-channel logout.

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use super::Provider;
use super::process::{Process, find_program};

const MODULES: &str = "/usr/lib/apache2/modules";

#[tokio::test(flavor = "multi_thread")]
async fn signs_in_with_its_defaults_and_is_signed_out() {
    if test_env::requires_full("mod_auth_openidc") {
        return;
    }
    let Some(mut command) = find_program("apache2") else {
        return;
    };
    let provider = Provider::start().await;
    let dir = provider.dir();
    let port = test_env::reserve_port().unwrap();
    let url = format!("http://127.0.0.1:{port}");
    let settings = json!({"backchannel_logout_uri": format!("{url}/callback?logout=backchannel")});
    let secret = provider
        .register(
            json!({"name": "apache", "redirect_uris": [format!("{url}/callback")], "settings": settings}),
        )
        .await;

    // Every page needs a sign-in, and `/page` admits only the test's user.
    let module_names = [
        "mpm_event",
        "authn_core",
        "authz_core",
        "authz_user",
        "auth_openidc",
    ];
    let load_modules = module_names
        .map(|name| format!("LoadModule {name}_module {MODULES}/mod_{name}.so\n"))
        .concat();
    let config = format!(
        "{load_modules}\
         ServerName 127.0.0.1\n\
         Listen 127.0.0.1:{port}\n\
         PidFile apache.pid\n\
         ErrorLog apache2.log\n\
         User nobody\n\
         Group nogroup\n\
         DocumentRoot www\n\
         OIDCProviderMetadataURL {issuer}/.well-known/openid-configuration\n\
         OIDCClientID apache\n\
         OIDCClientSecret {secret}\n\
         OIDCCABundlePath {ca}\n\
         OIDCRedirectURI {url}/callback\n\
         OIDCCryptoPassphrase test\n\
         <Location />\n\
         AuthType openid-connect\n\
         Require valid-user\n\
         </Location>\n\
         <Location /page>\n\
         Require claim sub:{sub}\n\
         </Location>\n",
        issuer = provider.issuer,
        ca = provider.ca().display(),
        sub = provider.sub,
    );
    std::fs::write(dir.join("apache.conf"), config).unwrap();
    std::fs::create_dir(dir.join("www")).unwrap();
    std::fs::write(dir.join("www/page"), "protected").unwrap();

    // When started as root, Apache reads the page and the CA certificate as the user `nobody`.
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o711)).unwrap();
    // `-X` runs a single process in the foreground, and `-d` sets the server's root directory.
    let mut process = Process::spawn(command.args(["-X", "-f", "apache.conf", "-d"]).arg(dir), dir);
    process.wait_for_port(port).await;

    let mut web = provider.new_browser();
    let page = format!("{url}/page");
    assert_eq!(web.sign_in(&page).await.text, "protected");

    // Sign out at Aegis. This server has no background tasks, so the test sends the logout token itself.
    let confirmation = web.get(&format!("{}/oauth2/logout", provider.issuer)).await;
    web.submit(&confirmation, "/sign-out", &[]).await;
    assert_eq!(
        web.get(&page).await.text,
        "protected",
        "Apache's session must last until it receives the logout token"
    );
    assert_eq!(provider.server.aegis.send_logout_tokens().await.unwrap(), 1);
    assert!(web.get(&page).await.is_sign_in());
}
