//! Behind nginx and the API proxy, network conditions, rate limits and the audit log see the real client.

use serde_json::json;

use super::process::{Process, find_program};
use super::web::HttpBrowser;
use super::{Provider, USER};
use crate::common::PASSWORD;

// The test binds its clients to different loopback addresses. The office is the network 127.0.10.0/24.
/// nginx's source address is in the office, so a server that took nginx for the client would admit outsiders.
const NGINX_ADDRESS: &str = "127.0.10.1";
const OFFICE_ADDRESS: &str = "127.0.10.7";
const OUTSIDE_ADDRESS: &str = "127.0.99.5";

/// Returns an nginx configuration with one HTTPS server that contains the directives in `server`.
pub(super) fn config(port: u16, server: &str) -> String {
    // nginx's default temporary directories are outside the test's directory.
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {name};"))
        .concat();
    format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; {temp_paths}
           server {{ listen 127.0.0.1:{port} ssl; ssl_certificate api.crt; ssl_certificate_key api.key; {server} }}
         }}"
    )
}

/// Starts nginx in front of the API proxy. Returns the nginx process, nginx's URL and the API proxy's URL.
async fn start(provider: &Provider) -> Option<(Process, String, String)> {
    let mut command = find_program("nginx")?;
    let dir = provider.dir();
    let api_port = provider.start_api_proxy(&[NGINX_ADDRESS]).await;
    let port = test_env::reserve_port().unwrap();
    let location = format!(
        "location / {{
           proxy_pass https://127.0.0.1:{api_port}; proxy_bind {NGINX_ADDRESS}; proxy_http_version 1.1;
           proxy_ssl_verify on; proxy_ssl_trusted_certificate ca.crt; proxy_ssl_name localhost;
           proxy_set_header Host $http_host;
           proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
         }}"
    );
    std::fs::write(dir.join("nginx.conf"), config(port, &location)).unwrap();
    let mut process = Process::spawn(
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir),
        dir,
    );
    process.wait_for_port(port).await;
    Some((
        process,
        format!("https://127.0.0.1:{port}"),
        format!("https://127.0.0.1:{api_port}"),
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn aegis_sees_the_real_client() {
    let provider = Provider::start().await;
    let Some((_process, nginx_url, api_url)) = start(&provider).await else {
        return;
    };
    let server = &provider.server;
    let root = &provider.root;
    let client_from = |address: &str| HttpBrowser::new(&provider.ca(), Some(address.parse().unwrap())).http;
    let office = client_from(OFFICE_ADDRESS);
    let outside = client_from(OUTSIDE_ADDRESS);

    // The user may view the cluster only from the office.
    let binding = json!({
        "subject": format!("user/{USER}"),
        "role": "viewer",
        "on": "root",
        "condition": {"networks": ["127.0.10.0/24"]},
    });
    assert_eq!(
        server.post("/v1/bindings", Some(root), &binding).await.status,
        201
    );
    let token = server.sign_in(USER).await;

    // Each client claims the other's address in headers. That claim is ignored through nginx, through the API
    // proxy and at Aegis itself.
    for url in [&nginx_url, &api_url, &provider.issuer] {
        for (client, claimed_address, status) in
            [(&office, OUTSIDE_ADDRESS, 200), (&outside, OFFICE_ADDRESS, 403)]
        {
            let response = client
                .get(format!("{url}/v1/users"))
                .bearer_auth(&token)
                .header("x-forwarded-for", claimed_address)
                .header(hearth_service::server::CLIENT_ADDRESS, claimed_address)
                .send()
                .await
                .unwrap();
            assert_eq!(response.status(), status, "{url}");
        }
    }

    // Password guessing is throttled by the client's address, not the proxy's.
    let sign_in = async |client: &reqwest::Client, password: &str| {
        let request = client
            .post(format!("{nginx_url}/v1/sessions"))
            .json(&json!({"username": USER, "password": password}));
        request.send().await.unwrap().status().as_u16()
    };
    let mut guesses = 0;
    while sign_in(&outside, "a wrong password").await != 429 {
        guesses += 1;
        assert!(guesses < 50, "guessing is not limited");
    }
    assert_eq!(
        sign_in(&office, PASSWORD).await,
        200,
        "the owner is not locked out"
    );
    let log = server.get("/v1/audit?action=session.open&limit=1", root).await;
    assert_eq!(log.str("/items/0/address"), OFFICE_ADDRESS);
}
