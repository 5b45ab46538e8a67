//! Tests of direct dispatch, and of certificate expiry on an open connection.
//!
//! With direct dispatch, a simple gRPC call goes straight to a [`UnaryService`], and every other request goes
//! to the router. Both echo what they received after a label, so the response shows which path a call took.

mod plain_text;

use bytes::Bytes;
use http::request::Parts;

use super::*;

const DIRECT_PATH: &str = "/test.Echo/Direct";

/// Returns a reply that exceeds the socket's buffers.
fn large_reply() -> Vec<u8> {
    vec![7; 6 << 20]
}

/// Responds with `direct:` followed by the message. Four messages are special: `decline` is passed on to the
/// router, `fail` returns NOT_FOUND, `hang` never completes, and `large` returns [`large_reply`].
struct Echo;

impl UnaryService for Echo {
    fn serves(&self, path: &str) -> bool {
        path == DIRECT_PATH
    }

    fn call(&self, _: &mut Parts, origin: &Extensions, message: Bytes) -> Option<UnaryFuture> {
        assert!(origin.get::<Plaintext>().is_some());
        let text = match &message[..] {
            b"decline" => return None,
            b"fail" => return Some(Box::pin(async { Err(tonic::Status::not_found("no")) })),
            b"hang" => return Some(Box::pin(std::future::pending())),
            b"large" => large_reply(),
            _ => [b"direct:", &message[..]].concat(),
        };
        Some(Box::pin(async move {
            tokio::task::yield_now().await;
            UnaryReply::new(text.len(), |bytes| bytes.extend(&text))
        }))
    }
}

/// Starts a server with [`Echo`] on the direct path, and connects an HTTP/2 client to it. The server's router
/// responds with `routed:` followed by the request's body.
async fn connect(tasks: &Tasks) -> h2::client::SendRequest<Bytes> {
    let router = Router::new().fallback(async |body: Bytes| [b"routed:", &body[..]].concat());
    let listener = Listener::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let socket = TcpStream::connect(listener.local_addr()).await.unwrap();
    let options = ServeOptions {
        tls: None,
        plaintext_loopback: true,
        common_names: false,
        max_connections: 1,
        drain: Duration::ZERO,
    };
    let listener = listener.with_dispatch(Dispatch::Direct(Arc::new(Echo)));
    let serving = serve(listener, router, options, tasks.clone());
    tasks.spawn("server", Kind::Background, async { Ok(serving.await?) });
    // Use flow-control windows larger than the socket's buffers, so that the server's writes block.
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(1 << 30)
        .initial_connection_window_size(1 << 30);
    let (client, connection) = builder.handshake(socket).await.unwrap();
    tasks.spawn("client", Kind::Background, async { Ok(connection.await?) });
    client
}

/// Adds gRPC's five-byte prefix: the compression flag and the length.
fn framed(message: &[u8]) -> Vec<u8> {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

/// Sends each piece as a DATA frame. Returns the response's body and its `grpc-status`.
async fn call(client: &h2::client::SendRequest<Bytes>, pieces: &[&[u8]]) -> (Vec<u8>, Option<HeaderValue>) {
    let request =
        Request::post(format!("http://test{DIRECT_PATH}")).header("content-type", "application/grpc");
    let mut client = client.clone().ready().await.unwrap();
    let (response, mut stream) = client.send_request(request.body(()).unwrap(), false).unwrap();
    for (index, piece) in pieces.iter().enumerate() {
        stream
            .send_data(Bytes::copy_from_slice(piece), index + 1 == pieces.len())
            .unwrap();
    }
    let (parts, mut body) = response.await.unwrap().into_parts();
    let mut received = Vec::new();
    while let Some(data) = body.data().await {
        received.extend_from_slice(&data.unwrap());
    }
    // A failed call has no trailers. Its status is in the response's headers.
    let headers = body.trailers().await.unwrap().unwrap_or(parts.headers);
    (received, headers.get("grpc-status").cloned())
}

async fn response_body(client: &h2::client::SendRequest<Bytes>, pieces: &[&[u8]]) -> Vec<u8> {
    let (body, _) = call(client, pieces).await;
    body
}

#[tokio::test]
async fn only_one_whole_message_takes_the_direct_path() {
    let tasks = Tasks::new();
    let client = connect(&tasks).await;
    let message = framed(b"a");

    // One whole message takes the direct path, even if an empty frame follows it. In `grpc-status`, 0 is OK
    // and 5 is NOT_FOUND.
    let direct_response = (framed(b"direct:a"), Some(HeaderValue::from_static("0")));
    assert_eq!(call(&client, &[&message]).await, direct_response);
    assert_eq!(call(&client, &[&message, b""]).await, direct_response);
    let error_response = (vec![], Some(HeaderValue::from_static("5")));
    assert_eq!(call(&client, &[&framed(b"fail")]).await, error_response);

    // Everything else reaches the router with its body intact.
    let declined = framed(b"decline");
    let mut compressed = message.clone();
    let compression_flag_index = 0;
    compressed[compression_flag_index] = 1;

    let prefix_bytes = 5;
    let routed: [(&str, &[&[u8]]); 6] = [
        ("split", &[&message[..3], &message[3..]]),
        ("repeated", &[&message, &message]),
        ("truncated", &[&message[..prefix_bytes]]),
        ("compressed", &[&compressed]),
        ("declined", &[&declined]),
        ("missing", &[b""]),
    ];
    for (case, pieces) in routed {
        let expected = [&b"routed:"[..], &pieces.concat()].concat();
        assert_eq!(response_body(&client, pieces).await, expected, "{case}");
    }
    tasks.stop("done");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_on_one_connection_do_not_block_each_other() {
    let tasks = Tasks::new();
    let client = connect(&tasks).await;
    let small_calls = (0..500_u32).map(async |number| {
        let message = number.to_be_bytes();
        let expected = framed(&[&b"direct:"[..], &message].concat());
        assert_eq!(response_body(&client, &[&framed(&message)]).await, expected);
    });
    let large_call = async {
        let body = response_body(&client, &[&framed(b"large")]).await;
        assert!(body == framed(&large_reply()));
    };
    let other_calls = async { tokio::join!(futures::future::join_all(small_calls), large_call) };
    let hanging_call = async { call(&client, &[&framed(b"hang")]).await };

    // `biased` starts the hanging call first. All other calls must complete while it is still in progress.
    tokio::select! {
        biased;
        response = hanging_call => panic!("{response:?}"),
        _ = other_calls => {}
    }
    tasks.stop("done");
}

#[tokio::test]
async fn connection_ends_when_the_user_certificate_expires() {
    use std::time::SystemTime;

    use rustls::pki_types::pem::PemObject as _;

    use crate::pki::{Authority, LeafRequest};

    let hour = Duration::from_secs(3600);
    let authority = Authority::create("hearth.test", SystemTime::now()).unwrap();
    let request = LeafRequest {
        trust_domain: "hearth.test".to_owned(),
        path: "service/test".to_owned(),
        dns: vec!["localhost".to_owned()],
        ips: Vec::new(),
        lifetime: hour,
    };
    let valid = authority.issue(&request, SystemTime::now()).unwrap();
    let expired = authority.issue(&request, SystemTime::now() - 2 * hour).unwrap();

    // The server's own identity.
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(directory.path().join(name), text).unwrap();
        directory.path().join(name)
    };
    let identity = Identity::load(&crate::config::TlsConfig {
        ca: write("ca.crt", authority.cert_pem()),
        cert: write("own.crt", &valid.cert_pem),
        key: write("own.key", &valid.key_pem),
    })
    .unwrap();

    // A user's certificate names the grant (credential and permissions) that it was issued under. The server
    // closes the user's connection when `wait_for_revocation` resolves. This grant is not revoked, so only
    // the certificate's expiry can cause that.
    let grant = Some("grant");
    for (certificate, should_end) in [(&valid, false), (&expired, true)] {
        let chain = [CertificateDer::from_pem_slice(certificate.cert_pem.as_bytes()).unwrap()];
        // With a timeout of zero, only a future that is ready at once succeeds.
        let result =
            tokio::time::timeout(Duration::ZERO, wait_for_revocation(&identity, grant, &chain)).await;
        assert_eq!(result.is_ok(), should_end);
    }
}
