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
    let message = parse_message(descriptor, text)?;
    let length = message.encoded_len();
    let length_prefix =
        u32::try_from(length).map_err(|_| Status::invalid_argument("the message is too large"))?;
    let mut frame = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    frame.put_u8(UNCOMPRESSED);
    frame.put_u32(length_prefix);
    frame.extend_from_slice(&message.encode_to_vec());
    Ok(frame.freeze())
}

fn parse_message(descriptor: &MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    if matches!(text.trim_ascii(), b"" | b"null") {
        return Ok(DynamicMessage::new(descriptor.clone()));
    }
    let parse = |text: &[u8]| {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut reader = serde_json::Deserializer::from_slice(text);
        DynamicMessage::deserialize_with_options(descriptor.clone(), &mut reader, &options)
            .map_err(|error| Status::invalid_argument(error.to_string()))
    };
    let first_error = match parse(text) {
        Ok(message) => return Ok(message),
        Err(error) => error,
    };
    // The parser rejects line breaks in base64, so try again without them.
    let mut value: Value = serde_json::from_slice(text).map_err(|_| first_error)?;
    strip_base64_line_breaks(descriptor, &mut value);
    parse(value.to_string().as_bytes())
}

/// Removes the line breaks that `base64(1)` and MIME encoders put into long values. etcd accepts such values,
/// because Go's base64 decoder skips line breaks.
fn strip_base64_line_breaks(descriptor: &MessageDescriptor, message: &mut Value) {
    let Some(fields) = message.as_object_mut() else {
        return;
    };
    for (name, value) in fields {
        let field = descriptor
            .get_field_by_name(name)
            .or_else(|| descriptor.get_field_by_json_name(name));
        let Some(field) = field else {
            continue;
        };
        // A repeated field has an array of values, and any other field has one value.
        let values = match value {
            Value::Array(values) => values.as_mut_slice(),
            value => std::slice::from_mut(value),
        };
        for value in values {
            match (field.kind(), value) {
                (Kind::Bytes, Value::String(text)) => text.retain(|c| c != '\n' && c != '\r'),
                (Kind::Message(inner), value) => strip_base64_line_breaks(&inner, value),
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

    fn message_descriptor(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(chainfire_client::wire::DESCRIPTORS).unwrap();
        pool.get_message_by_name(name).unwrap()
    }

    /// Asserts that `input` becomes `expected` when converted to a frame and back.
    fn assert_round_trip(name: &str, input: &str, expected: &str) {
        let descriptor = message_descriptor(name);
        let mut frame = BytesMut::from(to_frame(&descriptor, input.as_bytes()).unwrap().as_ref());
        let message = take_message(&mut frame).unwrap().unwrap();
        assert!(frame.is_empty());
        assert_eq!(
            String::from_utf8(to_json(&descriptor, message).unwrap()).unwrap(),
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
        // Default values are omitted.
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
            let error =
                to_frame(&message_descriptor("etcdserverpb.RangeRequest"), text.as_bytes()).unwrap_err();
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
