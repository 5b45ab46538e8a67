//! Gateway calls over WebSocket: each message from the client is a request, and each line of the response is
//! a message.

use std::{convert::Infallible, sync::Arc};

use axum::{
    body::Body,
    extract::{
        FromRequestParts, Request,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{HeaderValue, header, request::Parts};
use prost_reflect::MethodDescriptor;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{Call, Gateway, STREAM_QUEUE_CAPACITY, error_reply};

/// Browsers cannot set headers on a WebSocket, so they offer the subprotocols `Bearer, TOKEN`.
const BEARER: &str = "Bearer";

pub(super) fn is_requested(request: &Parts) -> bool {
    let upgrade = request.headers.get(header::UPGRADE);
    upgrade.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

fn token_from_subprotocols(request: &Parts) -> Option<HeaderValue> {
    let offered = request.headers.get(header::SEC_WEBSOCKET_PROTOCOL)?;
    let token = offered.to_str().ok()?.strip_prefix(BEARER)?.strip_prefix(',')?;
    HeaderValue::from_str(token.trim()).ok()
}

pub(super) async fn accept(gateway: Arc<Gateway>, method: MethodDescriptor, mut request: Parts) -> Response {
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut request, &()).await {
        Ok(upgrade) => upgrade
            .protocols([BEARER])
            .max_message_size(gateway.max_json_bytes),
        Err(rejection) => return rejection.into_response(),
    };
    if let Some(token) = token_from_subprotocols(&request) {
        request.headers.insert(header::AUTHORIZATION, token);
    }
    upgrade.on_upgrade(move |socket| relay(socket, gateway, method, request))
}

/// Forwards client messages to the gRPC call and response lines to the client, until either side ends or the
/// member stops.
async fn relay(socket: WebSocket, gateway: Arc<Gateway>, method: MethodDescriptor, request: Parts) {
    let (mut outgoing, mut incoming) = socket.split();
    let (body_sender, body_receiver) = mpsc::channel::<Result<Bytes, Infallible>>(STREAM_QUEUE_CAPACITY);

    // Turns the client's messages into the body of the request. Ends when the client disconnects.
    let receive = async {
        // `None` once the request body has ended.
        let mut body_sender = Some(body_sender);
        while let Some(Ok(message)) = incoming.next().await {
            let is_data = matches!(message, Message::Text(_) | Message::Binary(_));
            if is_data && let Some(sender) = &body_sender {
                let is_receiver_gone = sender.send(Ok(message.into_data())).await.is_err();
                let takes_one_request = !method.is_client_streaming();
                if is_receiver_gone || takes_one_request {
                    // Dropping the sender ends the request body. The loop continues, to notice a disconnect.
                    body_sender = None;
                }
            }
        }
    };

    // Runs the call and sends each line of its response. Ends with the response.
    let respond = async {
        let call = Call {
            gateway: &gateway,
            method: &method,
        };
        let request = Request::from_parts(request, Body::from_stream(ReceiverStream::new(body_receiver)));
        let response = call
            .run(request)
            .await
            .unwrap_or_else(|status| error_reply(&status));
        let mut lines = response.into_body().into_data_stream();
        while let Some(Ok(line)) = lines.next().await {
            let text = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
            if outgoing.send(Message::text(text)).await.is_err() {
                return;
            }
        }
        let _ = outgoing.send(Message::Close(None)).await;
    };

    tokio::select! {
        () = receive => {}
        () = respond => {}
        () = gateway.tasks.stopping() => {}
    }
}
