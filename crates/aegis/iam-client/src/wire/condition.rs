//! The OpenAPI schema of [`iam_authz::Condition`], whose crate is pure and does not link utoipa.

use std::collections::BTreeMap;

use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{Schema, SchemaType, Type};
use utoipa::{PartialSchema as _, ToSchema};

/// A condition: all of the given tests must hold. A test whose attribute is unknown fails.
#[derive(ToSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct Condition {
    /// Start of validity, in Unix seconds.
    not_before_s: Option<u64>,
    /// End of validity, exclusive, in Unix seconds.
    not_after_s: Option<u64>,
    /// A daily time window.
    #[schema(inline)]
    hours: Option<Hours>,
    /// Networks in CIDR notation, one of which must contain the client's address.
    #[schema(required = false, max_items = 16)]
    networks: Vec<String>,
    /// Maximum seconds since two-factor authentication.
    mfa_within_s: Option<u64>,
    /// Prefix of the resource's name.
    #[schema(pattern = "^[A-Za-z0-9._/-]{1,63}$")]
    name_prefix: Option<String>,
    /// Up to 16 tags that the resource must have.
    #[schema(required = false)]
    tags: BTreeMap<String, String>,
    /// Up to 16 tags that the resource must not have.
    #[schema(required = false)]
    not_tags: BTreeMap<String, String>,
}

/// A daily time window, in minutes after midnight UTC.
#[derive(ToSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct Hours {
    /// The first minute.
    #[schema(maximum = 1439)]
    from: u16,
    /// The minute after the last one.
    #[schema(minimum = 1, maximum = 1440)]
    until: u16,
}

/// The schema of an optional condition.
pub(super) fn schema() -> RefOr<Schema> {
    let mut schema = Condition::schema();
    if let RefOr::T(Schema::Object(object)) = &mut schema {
        object.schema_type = SchemaType::from_iter([Type::Object, Type::Null]);
    }
    schema
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_schema_has_the_fields_of_a_condition() {
        // Serde lists every field when it rejects an unknown one.
        let error = serde_json::from_str::<iam_authz::Condition>(r#"{"?":0}"#).unwrap_err();
        let error = error.to_string();
        let quoted_names = error.split('`').skip(1).step_by(2);
        // The first name is that of the unknown field.
        let mut fields: Vec<_> = quoted_names.skip(1).collect();
        fields.sort_unstable();
        let schema = serde_json::to_value(super::schema()).unwrap();
        let mut documented: Vec<_> = schema["properties"].as_object().unwrap().keys().collect();
        documented.sort_unstable();
        assert_eq!(documented, fields);
    }
}
