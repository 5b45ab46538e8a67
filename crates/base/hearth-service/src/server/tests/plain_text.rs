//! Tests that plain text is served only to loopback clients, and only where it is enabled.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// Sends a request over loopback, and tells the server that the connection is from `remote`. Returns the
/// response, or the error with which the server refused the connection.
async fn exchange(remote: &str, plaintext_loopback: bool) -> Result<String, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let request = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    client.write_all(request).await.unwrap();
    let options = ServeOptions {
        tls: None,
        plaintext_loopback,
        common_names: false,
        max_connections: 1,
        drain: Duration::ZERO,
    };
    let settings = ListenerSettings {
        data_dir: None,
        tls_config: None,
        raw_service: None,
        connection_options: ConnectionOptions {
            max_streams: 1,
            drain: Duration::ZERO,
            dispatch: Dispatch::Spawned,
        },
    };
    let router = Router::new().fallback(async || "served");
    let tasks = Tasks::new();
    let serving = handle_connection(
        stream,
        remote.parse().unwrap(),
        router,
        &options,
        settings,
        &tasks,
    );
    let reading = async move {
        let mut response = String::new();
        client.read_to_string(&mut response).await.map(|_| response)
    };
    let (serve_result, response) = tokio::join!(serving, reading);
    serve_result.map_err(|error| error.to_string())?;
    Ok(response.unwrap())
}

#[tokio::test]
async fn plain_text_needs_a_loopback_address_and_the_option() {
    let is_enabled = true;
    for remote in ["127.0.0.1:9", "[::1]:9", "[::ffff:127.0.0.1]:9"] {
        assert!(
            exchange(remote, is_enabled).await.unwrap().ends_with("served"),
            "{remote}"
        );
    }
    for (remote, is_enabled) in [
        ("127.0.0.1:9", false),
        ("192.0.2.1:9", true),
        ("10.0.0.1:9", true),
        ("[::ffff:192.0.2.1]:9", true),
        ("[fd00::1]:9", true),
    ] {
        let error = exchange(remote, is_enabled).await.unwrap_err();
        assert_eq!(error, "plain text from another machine is refused", "{remote}");
    }
}
