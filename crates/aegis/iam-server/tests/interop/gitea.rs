//! A user signs in to Gitea, which has no setting for PKCE or for the signature algorithm.

use super::Provider;
use super::process::{Process, find_program};

#[tokio::test(flavor = "multi_thread")]
async fn signs_in_with_its_defaults() {
    if test_env::requires_full("Gitea") || find_program("gitea").is_none() {
        return;
    }
    let provider = Provider::start().await;
    let dir = provider.dir();
    let port = test_env::reserve_port().unwrap();
    let url = format!("http://127.0.0.1:{port}");
    let secret = provider
        .register_default("gitea", &format!("{url}/user/oauth2/hearth/callback"))
        .await;

    let config = format!(
        "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n\
         [server]\n\
         HTTP_ADDR = 127.0.0.1\n\
         HTTP_PORT = {port}\n\
         ROOT_URL = {url}/\n\
         DISABLE_SSH = true\n\
         [database]\n\
         DB_TYPE = sqlite3\n\
         [security]\n\
         INSTALL_LOCK = true\n\
         [cron.update_checker]\n\
         ENABLED = false\n"
    );
    std::fs::write(dir.join("app.ini"), config).unwrap();
    let spawn_gitea = |arguments: &str| {
        let mut command = find_program("gitea").unwrap();
        command
            .env("SSL_CERT_FILE", provider.ca())
            .env("HOME", dir)
            .env("GITEA_WORK_DIR", dir);
        command
            .arg("--config")
            .arg(dir.join("app.ini"))
            .args(arguments.split(' '));
        Process::spawn(&mut command, dir)
    };

    // Create Gitea's database, add Aegis as an authentication source, and start the server.
    spawn_gitea("migrate").assert_succeeds().await;
    let discovery = format!("{}/.well-known/openid-configuration", provider.issuer);
    let source_options =
        format!("--provider openidConnect --key gitea --secret {secret} --auto-discover-url {discovery}");
    spawn_gitea(&format!("admin auth add-oauth --name hearth {source_options}"))
        .assert_succeeds()
        .await;
    let mut process = spawn_gitea("web");
    process.wait_for_port(port).await;

    // By default, Gitea asks a new user to complete the account.
    let mut web = provider.new_browser();
    let sign_in_url = format!("{url}/user/oauth2/hearth");
    let page = web.sign_in(&sign_in_url).await;
    assert_eq!(page.url.path(), "/user/link_account", "{page:?}");
    web.submit(
        &page,
        "link_account_signup",
        &[("user_name", "jane"), ("email", super::EMAIL)],
    )
    .await;

    // Later sign-ins lead straight to that account.
    let mut second_browser = provider.new_browser();
    second_browser.sign_in(&sign_in_url).await;
    let settings = second_browser.get(&format!("{url}/user/settings")).await;
    assert!(settings.url.path() == "/user/settings", "{settings:?}");
    assert!(settings.text.contains("value=\"jane\""), "{settings:?}");
}
