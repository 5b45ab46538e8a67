//! A JSON deserializer whose errors identify the key or string that a type does not know.
//!
//! An error identifies the string by its memory address in the document. A path would not work: serde buffers
//! the fields of a `flatten`ed struct and reports their errors at the outer struct. Strings stay borrowed
//! through that buffer, so their addresses remain the same.

use std::fmt::Display;

use serde::de::value::{BorrowedStrDeserializer, MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Map, Value};

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("unknown field or value `{text}`")]
    Unknown {
        text: String,
        /// The memory address of the key or string in the document.
        address: usize,
        /// The fields or values that the type knows.
        expected: &'static [&'static str],
    },
    #[error("{0}")]
    Invalid(String),
}

impl de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::Invalid(message.to_string())
    }

    fn unknown_variant(text: &str, expected: &'static [&'static str]) -> Self {
        Self::Unknown {
            text: text.to_owned(),
            address: text.as_ptr().addr(),
            expected,
        }
    }

    fn unknown_field(text: &str, expected: &'static [&'static str]) -> Self {
        Self::unknown_variant(text, expected)
    }
}

/// Deserializer for a JSON value.
pub(super) struct ValueDeserializer<'de>(pub(super) &'de Value);

/// Deserializer for the key of a JSON object.
struct KeyDeserializer<'de>(&'de str);

fn entries(
    fields: &Map<String, Value>,
) -> MapDeserializer<'_, impl Iterator<Item = (KeyDeserializer<'_>, ValueDeserializer<'_>)>, Error> {
    MapDeserializer::new(
        fields
            .iter()
            .map(|(key, value)| (KeyDeserializer(key), ValueDeserializer(value))),
    )
}

impl<'de> Deserializer<'de> for ValueDeserializer<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(flag) => visitor.visit_bool(*flag),
            Value::Number(number) => number.deserialize_any(visitor).map_err(de::Error::custom),
            Value::String(text) => visitor.visit_borrowed_str(text),
            Value::Array(items) => {
                SeqDeserializer::new(items.iter().map(ValueDeserializer)).deserialize_any(visitor)
            }
            Value::Object(fields) => visitor.visit_map(entries(fields)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    // Forwarding to `deserialize_any` would make the compiler also generate the code that reads each struct
    // from a sequence, which is never needed.
    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Object(fields) => visitor.visit_map(entries(fields)),
            _ => Err(de::Error::invalid_type(de::Unexpected::Other("value"), &visitor)),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::String(text) => visitor.visit_enum(BorrowedStrDeserializer::new(text)),
            Value::Object(fields) => visitor.visit_enum(MapAccessDeserializer::new(entries(fields))),
            _ => Err(de::Error::invalid_type(de::Unexpected::Other("value"), &visitor)),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map identifier
    }
}

/// Implements the given integer methods by parsing the key, because JSON encodes integer map keys as strings.
macro_rules! deserialize_integer_keys {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let number: serde_json::Number = self.0.parse().map_err(<Error as de::Error>::custom)?;
            number.deserialize_any(visitor).map_err(de::Error::custom)
        }
    )*};
}

impl<'de> Deserializer<'de> for KeyDeserializer<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.0)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        visitor.visit_enum(BorrowedStrDeserializer::new(self.0))
    }

    deserialize_integer_keys! {
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
    }

    forward_to_deserialize_any! {
        bool i128 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for ValueDeserializer<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> IntoDeserializer<'de, Error> for KeyDeserializer<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
