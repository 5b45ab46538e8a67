//! The keys of a database, through the gateway.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flaredb_core::keys::Mode;
use hearth_service::rest::{RestClient, RestError, segment};
use reqwest::{Method, RequestBuilder};
use serde::{Deserialize, Serialize};

use super::GatewayClient;
use crate::Pair;

/// The most keys that the gateway lists at once.
const MAX_PAGE: usize = 1_000;

/// The raw or the transactional keys of one database.
#[derive(Clone, Debug)]
pub struct GatewayKeys {
    rest: RestClient,
    path: String,
    mode: Mode,
}

#[derive(Serialize, Deserialize)]
struct Page {
    keys: Vec<String>,
    #[serde(default)]
    values: Vec<String>,
    more: bool,
}

impl GatewayClient {
    /// The keys of one mode in a database.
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

    fn on_key(&self, method: Method, key: &[u8]) -> RequestBuilder {
        self.request(method, &format!("{}/{}", self.path, hex::encode(key)))
    }

    /// The value of a key, which must not be empty.
    ///
    /// # Errors
    /// [`RestError`]; 404 if the key or the database does not exist.
    pub async fn get(&self, key: &[u8]) -> Result<Bytes, RestError> {
        Ok(self.rest.body(self.on_key(Method::GET, key)).await?.into())
    }

    /// Sets a key, or with `None` deletes it. Only raw keys can have a TTL; 0 is none.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn set(&self, key: &[u8], value: Option<&[u8]>, ttl_s: u64) -> Result<(), RestError> {
        let request = match value {
            Some(value) => self
                .on_key(Method::PUT, key)
                .query(&[("ttl_s", ttl_s)])
                .body(value.to_vec()),
            None => self.on_key(Method::DELETE, key),
        };
        self.rest.body(request).await.map(drop)
    }

    /// One page of the pairs with a prefix, after a key if one is given, and whether more follow. It may be shorter than
    /// `limit` even then. Without `values` they are empty.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn list(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        values: bool,
    ) -> Result<(Vec<Pair>, bool), RestError> {
        let mut query = vec![
            ("prefix", hex::encode(prefix)),
            ("limit", limit.clamp(1, MAX_PAGE).to_string()),
        ];
        query.extend(after.map(|after| ("after", hex::encode(after))));
        query.extend(values.then(|| ("values", "true".to_owned())));
        let page: Page = self
            .rest
            .json(self.request(Method::GET, &self.path).query(&query))
            .await?;
        let pair = |(index, key): (usize, &String)| {
            let value = match values {
                true => BASE64_STANDARD.decode(page.values.get(index)?).ok()?,
                false => Vec::new(),
            };
            Some(Pair {
                key: hex::decode(key).ok()?.into(),
                value: value.into(),
            })
        };
        let pairs: Option<Vec<Pair>> = page.keys.iter().enumerate().map(pair).collect();
        Ok((pairs.ok_or_else(|| self.rest.unexpected(200))?, page.more))
    }
}
