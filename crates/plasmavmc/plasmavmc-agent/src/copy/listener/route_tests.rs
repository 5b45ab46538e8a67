//! Tests of connection routing. A node that is expected for one VM passes the TLS handshake, but must not
//! reach the listener of another VM or task.

use std::time::SystemTime;

use hearth_service::pki::Authority;
use serde_json::json;

use super::*;
use crate::copy::peer::tests::identity;
use crate::copy::write_message;

#[tokio::test]
async fn a_peer_is_routed_only_to_listeners_registered_for_it() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create("hearth.internal", SystemTime::now()).unwrap();
    let [own, a, b] =
        ["node/own", "node/a", "node/b"].map(|path| identity(directory.path(), &authority, path));
    let port = Port::default();
    let (sender, mut connections) = mpsc::channel(MAX_QUEUED_CONNECTIONS);
    for (peer, id) in [("node/a", "web"), ("node/b", "db")] {
        let key = (peer.to_owned(), id.to_owned());
        port.state.lock().await.expected.insert(key, sender.clone());
    }
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (client, greeting, is_routed) in [
        (&a, json!({"vm_id": "web"}), true),
        (&b, json!({"task": "db"}), true),
        (&b, json!({"vm_id": "web"}), false),
        (&a, json!({"task": "db"}), false),
        (&a, json!({}), false),
    ] {
        let routing = async { port.route(socket.accept().await.unwrap().0, &own).await };
        let dialing = async {
            let mut stream = peer::connect(socket.local_addr().unwrap(), client, "node/own")
                .await
                .unwrap();
            write_message(&mut stream, &greeting).await.unwrap();
            stream
        };
        let (routed, _stream) = tokio::join!(routing, dialing);
        let refusal = routed.err().map(|error| error.kind());
        assert_eq!(
            refusal,
            (!is_routed).then_some(io::ErrorKind::NotFound),
            "{greeting}"
        );
        assert_eq!(connections.try_recv().is_ok(), is_routed, "{greeting}");
    }
}
