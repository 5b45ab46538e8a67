//! Parses the body of a request to create a VM.
//!
//! The body is a [`VmCreate`] with extra fields such as `settings` and `user_data_base64`. Those are not
//! members of the struct, so that client programs that build a `VmCreate` with a struct literal keep
//! compiling.

use axum::extract::{FromRequest, Request};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hearth_api::Json;
use hearth_service::error::ApiError;
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::VmCreate;
use plasmavmc_core::{InvalidRequest, UserData};
use plasmavmc_vms::App;
use plasmavmc_vms::error::{invalid, validation_error};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

pub(super) const USER_DATA_BASE64: &str = "user_data_base64";

/// Extractor for the request. `user_data` holds the user data whether it was sent as text or as Base64.
pub(super) struct VmCreateBody(pub(super) VmConfig);

// `Backups` is the state of the whole server, and dereferences to `App`.
impl FromRequest<plasmavmc_backups::Backups> for VmCreateBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &plasmavmc_backups::Backups) -> Result<Self, ApiError> {
        let Json(mut fields) = Json::<Map<String, Value>>::from_request(request, app).await?;

        // Take out the fields that `VmCreate` lacks. An omitted `pool` or `description` is parsed as `null`,
        // which yields `None`.
        let user_data_base64 = fields
            .remove(USER_DATA_BASE64)
            .filter(|value| !value.is_null() && value != "");
        let settings = fields.remove("settings");
        let cdroms = fields.remove("cdroms");
        let data_disks = fields.remove("data_disks");
        let disks = fields.remove("disks");
        let nics = fields.remove("nics");
        let pool = parse("`pool`", &fields.remove("pool").unwrap_or_default())?;
        let kernel = parse("`kernel`", &fields.remove("kernel").unwrap_or_default())?;
        let container = parse("`container`", &fields.remove("container").unwrap_or_default())?;
        let ttl_s = parse("`ttl_s`", &fields.remove("ttl_s").unwrap_or_default())?;
        let description: Option<String> =
            parse("`description`", &fields.remove("description").unwrap_or_default())?;

        // Parse the remaining fields. Parsing fills in omitted sizes, so note first which were omitted. The
        // defaults of the image or operating system apply to those sizes later.
        let omits_vcpus = !fields.contains_key("vcpus");
        let omits_memory = !fields.contains_key("memory_bytes");
        let mut config = VmConfig::from(parse::<VmCreate>("request body", &Value::Object(fields))?);
        config.default_vcpus = omits_vcpus;
        config.default_memory = omits_memory;

        // Add the fields that were taken out.
        config.pool = pool;
        config.kernel = kernel;
        config.container = container;
        config.ttl_s = ttl_s;
        config.description = description.unwrap_or_default();
        if let Some(cdroms) = cdroms {
            config.cdroms = parse("`cdroms`", &cdroms)?;
        }
        if let Some(data_disks) = data_disks {
            config.data_disks = Some(parse("`data_disks`", &data_disks)?);
        }
        if let Some(disks) = disks {
            config.disks = parse("`disks`", &disks)?;
        }
        if let Some(nics) = nics {
            config.nics = parse("`nics`", &nics)?;
        }
        if let Some(settings) = settings {
            config.settings = parse::<VmSettings>("`settings`", &settings)?;
        }
        if let Some(encoded) = user_data_base64 {
            let has_plain_user_data = !config.user_data.is_empty();
            config.user_data = decode_user_data(app, encoded.as_str(), has_plain_user_data)?;
        }
        Ok(Self(config))
    }
}

/// Decodes `user_data_base64` into the form in which user data is stored. Fails if the request also has plain
/// `user_data`, or if `encoded` is `None`, which means that the field was not a JSON string.
pub(super) fn decode_user_data(
    app: &App,
    encoded: Option<&str>,
    has_plain_user_data: bool,
) -> Result<String, ApiError> {
    if has_plain_user_data {
        return Err(
            invalid(format!("both `user_data` and `{USER_DATA_BASE64}` are given")).hint("give one of them"),
        );
    }

    let not_base64_error = || {
        invalid(format!("`{USER_DATA_BASE64}` is not valid Base64"))
            .hint("encode the file with `base64 FILE`")
    };
    let encoded = encoded.ok_or_else(not_base64_error)?;
    // The `base64` command wraps its output, so the text may contain line breaks.
    let without_whitespace: String = encoded.split_ascii_whitespace().collect();
    let bytes = STANDARD
        .decode(without_whitespace)
        .map_err(|_| not_base64_error())?;

    let user_data = UserData::from_bytes(&bytes, app.config().limits().max_user_data_bytes)
        .map_err(|error| validation_error(&InvalidRequest::UserData(error)))?;
    Ok(user_data.into_stored())
}

/// Deserializes `value`, which an error message calls `label`. The value is converted back to text first,
/// because axum's JSON reader names the invalid field in its error and `serde_json::from_value` does not.
pub(super) fn parse<T: DeserializeOwned>(label: &str, value: &Value) -> Result<T, ApiError> {
    let parsed = axum::Json::<T>::from_bytes(value.to_string().as_bytes());
    parsed.map(|axum::Json(parsed)| parsed).map_err(|rejection| {
        invalid(format!("invalid {label}: {:.500}", rejection.body_text()))
            .hint("`GET /openapi.json` describes the API")
    })
}
