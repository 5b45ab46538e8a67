//! The body of a request to create a VM: a [`VmCreate`], which may give its user data as `user_data_base64`.
//!
//! That field is not a member of the struct, so that programs that build a `VmCreate` literally keep compiling.

use axum::extract::{FromRequest, Request};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hearth_api::Json;
use hearth_service::error::ApiError;
use plasmavmc_client::types::VmCreate;
use plasmavmc_core::{InvalidRequest, UserData};
use serde_json::{Map, Value};

use crate::app::App;
use crate::app::create::refused;
use crate::app::vm::invalid;

pub(super) const USER_DATA_BASE64: &str = "user_data_base64";

/// The request, with its user data in `user_data` whichever way it came.
pub(super) struct VmCreateBody(pub(super) VmCreate);

impl FromRequest<App> for VmCreateBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &App) -> Result<Self, ApiError> {
        let Json(mut fields) = Json::<Map<String, Value>>::from_request(request, app).await?;
        let encoded = fields
            .remove(USER_DATA_BASE64)
            .filter(|value| !value.is_null() && value != "");
        // Through text again, because that reader names the field that is wrong.
        let axum::Json(mut create) = axum::Json::<VmCreate>::from_bytes(
            Value::Object(fields).to_string().as_bytes(),
        )
        .map_err(|why| {
            invalid(format!("invalid request body: {:.500}", why.body_text()))
                .hint("`GET /openapi.json` describes the API")
        })?;
        let Some(encoded) = encoded else {
            return Ok(Self(create));
        };
        if !create.user_data.is_empty() {
            return Err(
                invalid(format!("both `user_data` and `{USER_DATA_BASE64}` are given"))
                    .hint("give one of them"),
            );
        }
        // base64(1) wraps its lines.
        let bytes = encoded
            .as_str()
            .and_then(|text| {
                STANDARD
                    .decode(text.split_ascii_whitespace().collect::<String>())
                    .ok()
            })
            .ok_or_else(|| {
                invalid(format!("`{USER_DATA_BASE64}` is not valid Base64"))
                    .hint("encode the file with `base64 FILE`")
            })?;
        create.user_data = UserData::from_bytes(&bytes, app.config().limits().max_user_data_bytes)
            .map_err(|error| refused(&InvalidRequest::UserData(error)))?
            .into_stored();
        Ok(Self(create))
    }
}
