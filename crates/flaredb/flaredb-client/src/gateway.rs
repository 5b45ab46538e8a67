//! Client of the gateway's REST API (`openapi/flaredb.json`), through which tenants access their databases
//! with a token from Aegis, the identity service.

mod keys;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::rest::{Labeled, RestClient, RestError, Server, TokenRenewal, segment};
use hearth_service::tls::anonymous_client_config;
use hearth_types::Labels;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::keys::GatewayKeys;
use crate::wire::own::{Database, DatabaseState};

/// The identity in the gateway's certificate. It has access to every tenant database, subject to that
/// database's quotas, but to no built-in keyspace.
pub const IDENTITY: &str = "service/flaredb-gateway";

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const GATEWAY: Server = Server {
    name: "FlareDB's gateway",
    hint: "`hearth status` shows what runs",
};

/// Returns the identity in the certificates that Aegis issues to a database's clients. `project` is a project
/// ID, or `None` for the whole cluster.
///
/// A database's generation ties certificates to it: when the generation changes, all earlier certificates
/// lose access.
///
/// Aegis verifies only the project, and need not know the database. FlareDB grants access only if the
/// project, name and generation in the identity all match the database's.
pub fn client_identity(project: Option<&str>, name: &str, generation: u64) -> String {
    format!("database/{}/{name}/{generation:x}", project.unwrap_or("root"))
}

/// A tenant database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseView {
    /// Name of the database and of its keyspace.
    pub name: String,
    /// The project whose roles control access. Null: only cluster-wide roles apply.
    pub project: Option<String>,
    /// `making`, `ready`, `full` or `deleting`.
    pub state: String,
    /// The keyspace ID.
    pub keyspace: u32,
    /// Approximate size in bytes, not counting replicas.
    pub used_bytes: u64,
    /// Size quota in bytes. Null: no limit.
    pub quota_bytes: Option<u64>,
    /// Quota in requests per second. Null: no limit.
    pub quota_rps: Option<u64>,
    /// Number of regions.
    pub regions: u32,
    /// Generation of its client certificates; those of other generations are rejected. Below 2^53.
    pub generation: u64,
    /// Paths of additional certificate identities that have access.
    pub identities: Vec<String>,
}

/// Converts a number of the wire format, where 0 means "not set", to an `Option`.
fn none_if_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

impl From<Database> for DatabaseView {
    fn from(database: Database) -> DatabaseView {
        let state = match database.state() {
            DatabaseState::Making => "making",
            DatabaseState::Ready => "ready",
            DatabaseState::Full => "full",
            DatabaseState::Deleting => "deleting",
        };
        DatabaseView {
            name: database.name,
            project: database.project.map(|project| project.name),
            state: state.to_owned(),
            keyspace: database.keyspace,
            used_bytes: database.used_bytes,
            quota_bytes: none_if_zero(database.quota_bytes),
            quota_rps: none_if_zero(database.quota_rps),
            regions: database.regions,
            generation: database.generation,
            identities: database.identities,
        }
    }
}

/// A list of databases. A cluster has at most 10 000.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseList {
    /// The databases that the caller may see, sorted by name.
    pub items: Vec<DatabaseView>,
}

// The response without the later fields of `DatabaseDescription`. Both types decode the same response. This
// one cannot gain fields, because external code may construct it with a struct literal.
/// A database, with the endpoints for TiKV clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseDetail {
    /// The database.
    pub database: DatabaseView,
    /// `host:port` of the placement drivers.
    pub pd: Vec<String>,
}

/// A database, with its settings and the endpoints for TiKV clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = DatabaseDetail)]
#[non_exhaustive]
pub struct DatabaseDescription {
    /// The database.
    pub database: DatabaseView,
    /// `host:port` of the placement drivers, for API V2 clients.
    pub pd: Vec<String>,
    /// `host:port` of the placement drivers, for transactional API V1 clients.
    #[serde(default)]
    pub pd_v1_txn: Vec<String>,
    /// `host:port` of the placement drivers, for raw API V1 clients.
    #[serde(default)]
    pub pd_v1_raw: Vec<String>,
    /// Seconds for which overwritten versions stay readable. Null: the cluster's setting.
    pub gc_life_time_s: Option<u64>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

impl DatabaseDescription {
    /// Describes a database whose placement drivers are at `pd` and serve API V1 on the given ports of the
    /// same hosts. A port of 0 means that the API is not served.
    pub fn new(
        database: Database,
        pd: Vec<String>,
        v1_txn_port: u32,
        v1_raw_port: u32,
    ) -> DatabaseDescription {
        let endpoints_on_port = |port: u32| {
            if port == 0 {
                return Vec::new();
            }
            let hosts = pd.iter().filter_map(|address| address.rsplit_once(':'));
            hosts.map(|(host, _)| format!("{host}:{port}")).collect()
        };
        DatabaseDescription {
            gc_life_time_s: none_if_zero(database.gc_life_time_s),
            labels: Labels::default(),
            database: database.into(),
            pd_v1_txn: endpoints_on_port(v1_txn_port),
            pd_v1_raw: endpoints_on_port(v1_raw_port),
            pd,
        }
    }
}

/// A page of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeyList {
    /// The keys, in byte order.
    pub keys: Vec<String>,
    /// Whether more keys follow.
    pub more: bool,
}

/// A client of one gateway.
#[derive(Clone, Debug)]
pub struct GatewayClient(RestClient);

impl GatewayClient {
    /// Creates a client of the gateway at `url` (such as `https://127.0.0.1:8448`) that trusts the CA in the
    /// file `ca`. `url` may be a comma-separated list to fail over between.
    ///
    /// # Errors
    /// Fails if the CA file cannot be used.
    pub fn new(url: &str, ca: &Path, token: &str) -> Result<Self, RestError> {
        let tls = anonymous_client_config(ca)?;
        let rest = RestClient::new(GATEWAY, url, tls, Some(token), CALL_TIMEOUT)?;
        Ok(Self(rest))
    }

    /// Returns a client that repeats a request once if `renewal` replaces its rejected token.
    #[must_use]
    pub fn with_token_renewal(mut self, renewal: Arc<dyn TokenRenewal>) -> Self {
        self.0 = self.0.with_token_renewal(renewal);
        self
    }

    /// Returns a client whose mutations carry this idempotency key.
    #[must_use]
    pub fn with_idempotency_key(self, key: &str) -> Self {
        Self(self.0.with_idempotency_key(key))
    }

    /// Returns a client whose list methods ask for these filters and this order. They fail with
    /// `Unimplemented` if the server is too old to apply them.
    #[must_use]
    pub fn with_list_options(&self, options: hearth_types::ListOptions) -> Self {
        Self(self.0.with_list_options(options))
    }

    /// Lists the databases that the caller may see.
    pub async fn databases(&self) -> Result<DatabaseList, RestError> {
        self.0.json(self.0.list_request("/v1/databases")).await
    }

    /// Like [`Self::databases`], with their labels.
    pub async fn labeled_databases(&self) -> Result<Vec<Labeled<DatabaseView>>, RestError> {
        #[derive(Serialize, Deserialize)]
        struct List {
            items: Vec<Labeled<DatabaseView>>,
        }
        let list: List = self.0.json(self.0.list_request("/v1/databases")).await?;
        Ok(list.items)
    }

    /// Sets labels of a database, and removes those whose value is `None`.
    pub async fn update_labels(
        &self,
        name: &str,
        labels: &BTreeMap<String, Option<String>>,
    ) -> Result<DatabaseDescription, RestError> {
        let request = self
            .0
            .request(Method::PATCH, &format!("/v1/databases/{}", segment(name)));
        self.0
            .json(request.json(&BTreeMap::from([("labels", labels)])))
            .await
    }

    /// Returns one database.
    ///
    /// # Errors
    /// Fails with 404 if the database does not exist or the caller may not see it.
    pub async fn database(&self, name: &str) -> Result<DatabaseDetail, RestError> {
        let path = format!("/v1/databases/{}", segment(name));
        self.0.json(self.0.request(Method::GET, &path)).await
    }

    /// Returns one database with its settings and all endpoints.
    ///
    /// # Errors
    /// Fails with 404 if the database does not exist or the caller may not see it.
    pub async fn describe(&self, name: &str) -> Result<DatabaseDescription, RestError> {
        let path = format!("/v1/databases/{}", segment(name));
        self.0.json(self.0.request(Method::GET, &path)).await
    }
}
