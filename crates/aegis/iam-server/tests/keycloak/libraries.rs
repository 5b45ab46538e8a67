//! python-keycloak and Spring Security's resource server, with their defaults.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use testkit::process::Process;

use super::{Provider, SCRIPTS_DIR, installed_dir, read, realm_file, run};
use crate::interop::process::PROCESS_TIMEOUT;

#[tokio::test(flavor = "multi_thread")]
async fn python_keycloak_works_with_its_defaults() {
    let provider = Provider::start().await;
    provider.import(read(&realm_file("exported"))).await;
    let Some(mut command) = provider.python("keycloak-python", "python_keycloak.py") else {
        return;
    };
    // Before release 17, Keycloak's URL ended in `/auth`.
    command.arg(&provider.url).arg(format!("{}/auth/", provider.url));
    run(command).await;
}

/// The installation that runs `ResourceServer.java`.
struct Spring {
    java_home: PathBuf,
    libraries: PathBuf,
}

impl Spring {
    fn find() -> Option<Self> {
        Some(Self {
            libraries: installed_dir("SPRING_LIBRARIES")?,
            java_home: installed_dir("JAVA_HOME")?,
        })
    }

    fn command(&self, program: &str, dir: &Path) -> Command {
        let mut command = Command::new(self.java_home.join("bin").join(program));
        command
            .current_dir(dir)
            .env_clear()
            .env("CLASSPATH", format!(".:{}/*", self.libraries.display()))
            .env("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1 -Djava.io.tmpdir=.");
        command
    }

    /// Starts the API on `port`. Its only setting for security is the issuer.
    async fn start(&self, provider: &Provider, issuer: &str, port: u16) -> Process {
        let dir = provider.dir.path();
        let mut compile = self.command("javac", dir);
        compile.args(["-d", ".", &format!("{SCRIPTS_DIR}/spring/ResourceServer.java")]);
        run(compile).await;
        let mut trust = self.command("keytool", dir);
        trust.args("-importcert -noprompt -file ca.crt -keystore ca.p12 -storepass changeit".split(' '));
        run(trust).await;

        let mut java = self.command("java", dir);
        java.args([
            "-Djavax.net.ssl.trustStore=ca.p12",
            "-Djavax.net.ssl.trustStorePassword=changeit",
            "ResourceServer",
            "--server.address=127.0.0.1",
            &format!("--server.port={port}"),
            &format!("--spring.security.oauth2.resourceserver.jwt.issuer-uri={issuer}"),
        ]);
        let mut process = Process::spawn("spring", java, &dir.join("spring.log")).unwrap();
        process
            .wait_for_log("Started ResourceServer", PROCESS_TIMEOUT)
            .unwrap();
        process
    }
}

async fn service_account_token(provider: &Provider, realm: &str, client: &str) -> String {
    let path = format!("/realms/{realm}/protocol/openid-connect/token");
    let form =
        format!("grant_type=client_credentials&client_id={client}&client_secret={client}-secret-0123456789");
    provider.server.post_form(&path, &form).await.str("/access_token")
}

#[tokio::test(flavor = "multi_thread")]
async fn springs_resource_server_accepts_only_the_tokens_of_its_realm() {
    if test_env::requires_full("Spring Security") {
        return;
    }
    let Some(spring) = Spring::find() else {
        return;
    };
    let provider = Provider::start().await;
    provider.import(read(&realm_file("example"))).await;
    provider.import(read(&realm_file("minimal"))).await;
    let port = test_env::reserve_port().unwrap();
    let issuer = format!("{}/realms/example", provider.url);
    let api = spring.start(&provider, &issuer, port).await;

    let http = hearth_service::http_client::direct().build().unwrap();
    let call_api = async |token: String| {
        let request = http.get(format!("http://127.0.0.1:{port}/authorities"));
        request.bearer_auth(token).send().await.unwrap()
    };
    let accepted = call_api(service_account_token(&provider, "example", "orders").await).await;
    assert_eq!(
        accepted.status(),
        200,
        "{:?}\n{}",
        accepted.headers(),
        api.log_tail()
    );
    assert_eq!(
        accepted.json::<Value>().await.unwrap(),
        json!(["SCOPE_email", "SCOPE_orders:read", "SCOPE_profile"])
    );
    let refused = call_api(service_account_token(&provider, "minimal", "backend").await).await;
    assert_eq!(refused.status(), 401);
}
