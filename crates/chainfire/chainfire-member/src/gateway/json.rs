//! Converts between JSON and gRPC frames, using protobuf's JSON mapping.
//!
//! Bytes are base64, 64-bit integers are strings, and enums are names. Fields have their `.proto` names
//! (camelCase is also accepted as input), and default values are omitted.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use serde::de::IgnoredAny;
use serde_json::Value;
use tonic::Status;

/// Size of the compression flag and length that precede each message (gRPC over HTTP/2,
/// "Length-Prefixed-Message").
const FRAME_HEADER_BYTES: usize = 5;
/// The compression flag of a plain message.
const UNCOMPRESSED: u8 = 0;

/// Encodes a JSON object as a gRPC frame. Empty input and `null` yield the default message.
pub(super) fn to_frame(descriptor: &MessageDescriptor, text: &[u8]) -> Result<Bytes, Status> {
    let parse = |text: &[u8]| {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut reader = serde_json::Deserializer::from_slice(text);
        DynamicMessage::deserialize_with_options(descriptor.clone(), &mut reader, &options)
            .map_err(|error| Status::invalid_argument(error.to_string()))
    };
    let message = if matches!(text.trim_ascii(), b"" | b"null") {
        DynamicMessage::new(descriptor.clone())
    } else {
        // The parser rejects line breaks in base64, so after a failure try again without them.
        parse(text).or_else(|error| {
            let mut value: Value = serde_json::from_slice(text).map_err(|_| error)?;
            strip_base64_line_breaks(descriptor, &mut value);
            parse(value.to_string().as_bytes())
        })?
    };
    let length = message.encoded_len();
    let length_prefix =
        u32::try_from(length).map_err(|_| Status::invalid_argument("the message is too large"))?;
    let mut frame = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    frame.put_u8(UNCOMPRESSED);
    frame.put_u32(length_prefix);
    frame.extend_from_slice(&message.encode_to_vec());
    Ok(frame.freeze())
}

/// Removes the line breaks that `base64(1)` and MIME encoders put into long values. Go's decoder skips them.
fn strip_base64_line_breaks(descriptor: &MessageDescriptor, message: &mut Value) {
    for (name, value) in message.as_object_mut().into_iter().flatten() {
        let field = descriptor
            .get_field_by_name(name)
            .or_else(|| descriptor.get_field_by_json_name(name));
        let values = match value {
            Value::Array(values) => values.as_mut_slice(),
            value => std::slice::from_mut(value),
        };
        for value in values {
            match (field.as_ref().map(|field| field.kind()), value) {
                (Some(Kind::Bytes), Value::String(text)) => text.retain(|c| c != '\n' && c != '\r'),
                (Some(Kind::Message(inner)), value) => strip_base64_line_breaks(&inner, value),
                _ => {}
            }
        }
    }
}

/// Converts an encoded protobuf message to JSON.
pub(super) fn to_json(descriptor: &MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Status> {
    let encode_error =
        |error: &dyn std::fmt::Display| Status::internal(format!("cannot encode the response: {error}"));
    let message =
        DynamicMessage::decode(descriptor.clone(), message).map_err(|error| encode_error(&error))?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);
    let mut text = Vec::new();
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .map_err(|error| encode_error(&error))?;
    Ok(text)
}

/// Removes the first gRPC frame from the buffer and returns its message, or `None` if the frame is
/// incomplete.
pub(super) fn take_message(buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    let Some((header, _)) = buffer.split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return Ok(None);
    };
    let [flag, length @ ..] = *header;
    if flag != UNCOMPRESSED {
        // The gateway never advertises support for compression.
        return Err(Status::internal("the response is compressed"));
    }
    let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
    if buffer.len() - FRAME_HEADER_BYTES < length {
        return Ok(None);
    }
    buffer.advance(FRAME_HEADER_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

/// Removes and returns the first JSON value in the buffer, or `None` if it is incomplete.
pub(super) fn take_value(buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    let mut values = serde_json::Deserializer::from_slice(buffer).into_iter::<IgnoredAny>();
    match values.next() {
        None => Ok(None),
        Some(Ok(IgnoredAny)) => {
            let end = values.byte_offset();
            Ok(Some(buffer.split_to(end).freeze()))
        }
        Some(Err(error)) if error.is_eof() => Ok(None),
        Some(Err(error)) => Err(Status::invalid_argument(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    fn kind(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(chainfire_client::wire::DESCRIPTORS).unwrap();
        pool.get_message_by_name(name).unwrap()
    }

    /// Asserts that `input` becomes `expected` when converted to a frame and back.
    fn assert_round_trip(name: &str, input: &str, expected: &str) {
        let kind = kind(name);
        let mut frame = BytesMut::from(to_frame(&kind, input.as_bytes()).unwrap().as_ref());
        let message = take_message(&mut frame).unwrap().unwrap();
        assert!(frame.is_empty());
        assert_eq!(
            String::from_utf8(to_json(&kind, message).unwrap()).unwrap(),
            expected
        );
    }

    #[test]
    fn follows_the_protobuf_json_mapping() {
        let range = "etcdserverpb.RangeRequest";
        assert_round_trip(range, "", "{}");
        assert_round_trip(range, "{}", "{}");
        assert_round_trip(range, "null", "{}");
        // Line breaks in base64.
        assert_round_trip(
            "etcdserverpb.TxnRequest",
            r#"{"success":[{"requestPut":{"key":"YWJj\r\nZA==\n"}}]}"#,
            r#"{"success":[{"request_put":{"key":"YWJjZA=="}}]}"#,
        );
        assert_round_trip(range, r#"{"key":"","limit":0,"sort_order":"NONE"}"#, "{}");
        // camelCase, URL-safe base64, unquoted integers, an enum by number, and an unknown field.
        assert_round_trip(
            range,
            r#"{"rangeEnd":"_-8=","limit":"7","revision":8,"sortOrder":2,"sort_target":"MOD","serializable":true,"new":[1]}"#,
            r#"{"range_end":"/+8=","limit":"7","revision":"8","sort_order":"DESCEND","sort_target":"MOD","serializable":true}"#,
        );
        assert_round_trip(
            "etcdserverpb.LeaseGrantRequest",
            r#"{"TTL":"60","ID":-5}"#,
            r#"{"TTL":"60","ID":"-5"}"#,
        );
        // A member of a `oneof` is kept even if it has the default value.
        assert_round_trip(
            "etcdserverpb.TxnRequest",
            r#"{"compare":[{"target":"VALUE","value":""}],"success":[{"requestPut":{}}]}"#,
            r#"{"compare":[{"target":"VALUE","value":""}],"success":[{"request_put":{}}]}"#,
        );
    }

    #[test]
    fn malformed_json_is_rejected() {
        for text in [
            "[]",
            "{",
            r#"{"key":5}"#,
            r#"{"key":"*"}"#,
            r#"{"limit":"x"}"#,
            "nothing",
        ] {
            let error = to_frame(&kind("etcdserverpb.RangeRequest"), text.as_bytes()).unwrap_err();
            assert_eq!(error.code(), tonic::Code::InvalidArgument, "{text}");
        }
    }

    #[test]
    fn take_value_splits_a_partial_stream() {
        let mut buffer = BytesMut::from(&b" {\"a\":1}\n{\"b\""[..]);
        assert_eq!(take_value(&mut buffer).unwrap().unwrap(), " {\"a\":1}");
        assert_eq!(take_value(&mut buffer).unwrap(), None);
        buffer.extend_from_slice(b":2} ");
        assert_eq!(take_value(&mut buffer).unwrap().unwrap(), "\n{\"b\":2}");
        assert_eq!(take_value(&mut buffer).unwrap(), None);
        buffer.extend_from_slice(b"}");
        assert!(take_value(&mut buffer).is_err());
    }
}
