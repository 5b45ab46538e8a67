//! Wire types and client calls for TSIG keys, which can be limited to projects, zones, names and record
//! types.

use std::collections::BTreeMap;

use hearth_service::rest::{RestError, segment};
use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    DnsClient,
    types::{CreatedTsigKey, default_algorithm},
};

/// A TSIG key, without its secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Key)]
#[non_exhaustive]
pub struct KeyDetails {
    /// Name of the key, with the trailing dot.
    pub name: String,
    /// The HMAC algorithm, such as `hmac-sha256`.
    pub algorithm: String,
    /// The principal that created the key and whose permissions it has.
    pub owner: String,
    /// Whether the key may transfer zones.
    pub transfer: bool,
    /// The project that the key is limited to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// The zones that the key is limited to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    /// The names that the key may change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The record types that the key may change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// The key grants nothing, because its owner or the credential that created it is revoked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoked: bool,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// Parameters for creating a TSIG key. The key has the permissions of its creator, within the limits given here.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewKey)]
#[non_exhaustive]
pub struct CreateKey {
    /// Name of the key: a domain name such as `office.example`.
    pub name: String,
    /// `hmac-sha256` (default), `hmac-sha384` or `hmac-sha512`; for older clients `hmac-sha224`, `hmac-sha1` or `hmac-md5`.
    #[serde(default = "default_algorithm")]
    pub algorithm: String,
    /// A secret of 16 to 128 bytes, in base64. Default: a random one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// Allow zone transfers. Requires `dns.key.create` in `project`, or else permission to list the records of the
    /// cluster's own zones.
    #[serde(default)]
    pub transfer: bool,
    /// The key grants nothing until a zone lists it in `transfer_keys` or `update_keys`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub listed_only: bool,
    /// Limit the key to the zones of this project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// Limit the key to these zones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 64)]
    pub zones: Vec<String>,
    /// Limit changes to these fully qualified names. `*.example.org` is every name below `example.org`, and
    /// `_acme-challenge.*.example.org` is that label at any depth.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 64)]
    pub names: Vec<String>,
    /// Limit changes to these record types, such as `TXT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 64)]
    pub types: Vec<String>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

impl Default for CreateKey {
    fn default() -> Self {
        Self {
            name: String::new(),
            algorithm: default_algorithm(),
            secret: None,
            transfer: false,
            listed_only: false,
            project: None,
            zones: Vec::new(),
            names: Vec::new(),
            types: Vec::new(),
            labels: Labels::default(),
        }
    }
}

impl std::fmt::Debug for CreateKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CreateKey")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Changes to a TSIG key. Its secret and its limits cannot change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct KeyUpdate {
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

#[derive(Serialize, Deserialize)]
struct KeyListResponse {
    keys: Vec<KeyDetails>,
}

impl DnsClient {
    /// Changes the labels of a TSIG key.
    pub async fn update_key(&self, name: &str, update: &KeyUpdate) -> Result<KeyDetails, RestError> {
        let request = self
            .rest
            .request(Method::PATCH, &format!("/v1/keys/{}", segment(name)));
        self.rest.json(request.json(update)).await
    }

    /// Lists the TSIG keys that the caller may see, with their limits.
    pub async fn list_key_details(&self) -> Result<Vec<KeyDetails>, RestError> {
        let list: KeyListResponse = self.rest.json(self.rest.list_request("/v1/keys")).await?;
        Ok(list.keys)
    }

    /// Returns the TSIG key with this name.
    pub async fn get_key(&self, name: &str) -> Result<KeyDetails, RestError> {
        let path = format!("/v1/keys/{}", segment(name));
        self.rest.json(self.rest.request(Method::GET, &path)).await
    }

    /// Creates a TSIG key. The response includes the key's secret.
    pub async fn create_key_with(&self, key: &CreateKey) -> Result<CreatedTsigKey, RestError> {
        let request = self.rest.request(Method::POST, "/v1/keys");
        self.rest.json(request.json(key)).await
    }
}
