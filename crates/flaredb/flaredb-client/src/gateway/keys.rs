//! Reads and writes a database's keys through the gateway's REST API.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flaredb_core::keys::Mode;
use hearth_service::rest::{RestClient, RestError, segment};
use reqwest::{Method, RequestBuilder};
use serde::{Deserialize, Serialize};

use super::GatewayClient;
use crate::Pair;

/// Maximum number of keys that the gateway returns per page.
const MAX_PAGE_KEYS: usize = 1_000;

/// The raw or the transactional keys of one database.
#[derive(Clone, Debug)]
pub struct GatewayKeys {
    rest: RestClient,
    path: String,
    mode: Mode,
}

/// The gateway's response to a list request.
#[derive(Serialize, Deserialize)]
struct Page {
    keys: Vec<String>,
    /// One value per key, if values were requested.
    #[serde(default)]
    values: Vec<String>,
    more: bool,
}

impl Page {
    /// Decodes the hexadecimal keys and the base64 values. Returns `None` if one is malformed or missing.
    fn decode_pairs(&self, with_values: bool) -> Option<Vec<Pair>> {
        let mut pairs = Vec::new();
        for (index, key) in self.keys.iter().enumerate() {
            let value = if with_values {
                BASE64_STANDARD.decode(self.values.get(index)?).ok()?
            } else {
                Vec::new()
            };
            pairs.push(Pair {
                key: hex::decode(key).ok()?.into(),
                value: value.into(),
            });
        }
        Some(pairs)
    }
}

impl GatewayClient {
    /// Returns a handle to the keys of one mode in a database.
    pub fn keys(&self, database: &str, mode: Mode) -> GatewayKeys {
        GatewayKeys {
            rest: self.0.clone(),
            path: format!("/v1/databases/{}/keys", segment(database)),
            mode,
        }
    }
}

impl GatewayKeys {
    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.rest.request(method, path).query(&[("encoding", "hex")]);
        match self.mode {
            Mode::Raw => request,
            Mode::Txn => request.query(&[("mode", "txn")]),
        }
    }

    fn key_request(&self, method: Method, key: &[u8]) -> RequestBuilder {
        self.request(method, &format!("{}/{}", self.path, hex::encode(key)))
    }

    /// Returns the value of a key. The key must not be empty.
    ///
    /// # Errors
    /// Fails with 404 if the key or the database does not exist.
    pub async fn get(&self, key: &[u8]) -> Result<Bytes, RestError> {
        let value = self.rest.body(self.key_request(Method::GET, key)).await?;
        Ok(value.into())
    }

    /// Sets a key, or deletes it if `value` is `None`. Only raw keys can have a TTL; 0 means no TTL.
    pub async fn set(&self, key: &[u8], value: Option<&[u8]>, ttl_s: u64) -> Result<(), RestError> {
        let request = match value {
            Some(value) => self
                .key_request(Method::PUT, key)
                .query(&[("ttl_s", ttl_s)])
                .body(value.to_vec()),
            None => self.key_request(Method::DELETE, key),
        };
        self.rest.body(request).await.map(drop)
    }

    /// Returns one page of the pairs whose keys start with `prefix` and sort after `after`, and whether more
    /// follow.
    ///
    /// A page may be shorter than `limit` even if more follow. If `with_values` is false, the returned
    /// values are empty.
    pub async fn list(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        with_values: bool,
    ) -> Result<(Vec<Pair>, bool), RestError> {
        let mut query = vec![
            ("prefix", hex::encode(prefix)),
            ("limit", limit.clamp(1, MAX_PAGE_KEYS).to_string()),
        ];
        if let Some(after) = after {
            query.push(("after", hex::encode(after)));
        }
        if with_values {
            query.push(("values", "true".to_owned()));
        }
        let page: Page = self
            .rest
            .json(self.request(Method::GET, &self.path).query(&query))
            .await?;
        let Some(pairs) = page.decode_pairs(with_values) else {
            // The gateway reported success, but the body is malformed.
            return Err(self.rest.unexpected(http::StatusCode::OK.as_u16()));
        };
        Ok((pairs, page.more))
    }
}
