//! Access to a directory target that only another control-plane machine has.
//!
//! A directory target belongs to the machines on which its path holds its repository. Every other server sends
//! its reads and writes to one of them. Objects travel as they are stored, that is, encrypted.
//!
//! No record names the owner. A server looks for it when it first needs it, and again after a failure, so the
//! directory can move to another machine.

use std::net::SocketAddr;
use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hearth_backup::{BackupError, Location, ObjectRequest, ObjectResponse, RemoteDirectory, Transport};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::{RestClient, Server, refusal};
use hearth_service::tasks::chain;
use hearth_service::tls::Identity;
use iam_client::OpContext;
use plasmavmc_store::backups::TargetLocation;
use plasmavmc_store::{Store, StoreError};
use plasmavmc_vms::error::{invalid, precondition};
use tokio::sync::Mutex;

use crate::Backups;
use crate::repositories::api_error;

/// The start of the paths that [`router`] serves.
pub const ROUTE_PREFIX: &str = "/internal/backup-repositories";
/// The largest body of a request to those paths.
pub const MAX_BODY_BYTES: u64 = RemoteDirectory::MAX_REQUEST_BYTES;
const PLASMAVMC: Server = Server {
    name: "the node that has the backup directory",
    hint: "`hearth status` shows what runs",
};
/// Time limit of one request, which may list a whole repository.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a server may take to say whether it has a repository. A health report waits 4 seconds.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The statuses of the responses other than [`ObjectResponse::Body`]. None is 404, with which an older server
/// responds to the unknown route.
const ABSENT: StatusCode = StatusCode::NO_CONTENT;
const TOO_LARGE: StatusCode = StatusCode::INSUFFICIENT_STORAGE;
const UNREADABLE: StatusCode = StatusCode::FAILED_DEPENDENCY;
/// The status of a server that does not have the repository.
const NOT_HERE: StatusCode = StatusCode::GONE;
/// The status of a server that has a different repository at that path.
const OTHER_REPOSITORY: StatusCode = StatusCode::CONFLICT;

/// The cluster's PlasmaVMC servers, as seen from this one.
#[derive(Clone)]
pub(crate) struct Servers {
    pub(crate) store: Store,
    pub(crate) identity: Identity,
    pub(crate) own_address: SocketAddr,
}

impl std::fmt::Debug for Servers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Servers({})", self.own_address)
    }
}

/// Whether a server has a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Possession {
    Has,
    Lacks,
    /// The server does not respond, has a different repository at that path, or is of a release that uses only its own directories.
    Unknown,
}

impl Servers {
    fn client(&self, server: SocketAddr) -> Result<RestClient, BackupError> {
        let tls = Arc::unwrap_or_clone(self.identity.client_config());
        let bearer_token = None;
        let url = format!("https://{server}");
        RestClient::new(PLASMAVMC, &url, tls, bearer_token, REQUEST_TIMEOUT)
            .map_err(|error| unavailable(&error))
    }

    /// Asks `server` whether `directory` holds the repository with this id.
    pub(crate) async fn possession(
        &self,
        server: SocketAddr,
        repository: &str,
        directory: &FilePath,
    ) -> Possession {
        let Ok(client) = self.client(server) else {
            return Possession::Unknown;
        };
        let request = client.request(Method::POST, &format!("{ROUTE_PREFIX}/{repository}/probe"));
        let request = request.query(&[("directory", directory)]).timeout(SEARCH_TIMEOUT);
        match client.send(request).await.map(|response| response.status()) {
            Ok(StatusCode::OK) => Possession::Has,
            Ok(NOT_HERE) => Possession::Lacks,
            _ => Possession::Unknown,
        }
    }

    /// Returns a server that has the repository, or `None` if no running one has.
    pub(crate) async fn find_owner(
        &self,
        repository: &str,
        directory: &FilePath,
    ) -> Result<Option<SocketAddr>, StoreError> {
        let mut searches = FuturesUnordered::new();
        for server in self.store.servers().await? {
            searches.push(async move { (server, self.possession(server, repository, directory).await) });
        }
        while let Some((server, possession)) = searches.next().await {
            if possession == Possession::Has {
                return Ok(Some(server));
            }
        }
        Ok(None)
    }

    /// Returns the location through which this server uses another server's directory.
    pub(crate) fn location(&self, repository: &str, directory: &FilePath) -> Location {
        let transport = OwnerTransport {
            servers: self.clone(),
            repository: repository.to_owned(),
            directory: directory.to_owned(),
            owner: Mutex::default(),
        };
        Location::Remote(RemoteDirectory {
            description: format!("`{}`", directory.display()),
            transport: Arc::new(transport),
        })
    }
}

fn unavailable(error: &(dyn std::error::Error + 'static)) -> BackupError {
    BackupError::Unavailable(chain(error))
}

#[derive(Debug)]
struct OwnerTransport {
    servers: Servers,
    repository: String,
    directory: std::path::PathBuf,
    /// The client of the server that had the repository last.
    owner: Mutex<Option<RestClient>>,
}

impl OwnerTransport {
    async fn owner(&self) -> Result<RestClient, BackupError> {
        let mut owner = self.owner.lock().await;
        if let Some(client) = owner.as_ref() {
            return Ok(client.clone());
        }
        let search = self.servers.find_owner(&self.repository, &self.directory).await;
        let Some(server) = search.map_err(|error| unavailable(&error))? else {
            return Err(self.no_owner_error());
        };
        let client = self.servers.client(server)?;
        *owner = Some(client.clone());
        Ok(client)
    }

    fn no_owner_error(&self) -> BackupError {
        BackupError::Unavailable(format!(
            "no running control-plane node has the backup repository `{}`; start the node that has it, or mount it",
            self.directory.display()
        ))
    }

    async fn exchange(&self, name: &str, request: ObjectRequest) -> Result<ObjectResponse, BackupError> {
        let client = self.owner().await?;
        let (operation, body) = match request {
            ObjectRequest::Get => ("get", Vec::new()),
            ObjectRequest::Put(contents) => ("put", contents),
            ObjectRequest::Delete => ("delete", Vec::new()),
            ObjectRequest::List => ("list", Vec::new()),
            ObjectRequest::ListDirectories => ("directories", Vec::new()),
        };
        let request = client.request(
            Method::POST,
            &format!("{ROUTE_PREFIX}/{}/{operation}", self.repository),
        );
        let request = request.query(&[("directory", &self.directory)]);
        let request = request.query(&[("name", name)]).body(body);
        let response = client.send(request).await.map_err(|error| unavailable(&error))?;
        let status = response.status();
        let body = response.bytes().await.map_err(|error| unavailable(&error))?;
        match status {
            StatusCode::OK => Ok(ObjectResponse::Body(body.into())),
            ABSENT => Ok(ObjectResponse::Absent),
            TOO_LARGE => Ok(ObjectResponse::TooLarge),
            UNREADABLE => Ok(ObjectResponse::Unreadable),
            NOT_HERE | OTHER_REPOSITORY => Err(self.no_owner_error()),
            _ => Err(match refusal::parse(status, &body) {
                Some(detail) if detail.kind == ErrorKind::FailedPrecondition => {
                    BackupError::Refused(detail.message)
                }
                Some(detail) => BackupError::Unavailable(detail.message),
                None => unavailable(&client.unexpected(status.as_u16())),
            }),
        }
    }
}

impl Transport for OwnerTransport {
    fn send<'a>(
        &'a self,
        name: &'a str,
        request: ObjectRequest,
    ) -> BoxFuture<'a, Result<ObjectResponse, BackupError>> {
        Box::pin(async move {
            // A client keeps the certificate that it was created with, and the owner may have changed. A
            // request that fails is therefore repeated once with a new client. Every request is idempotent.
            let had_owner = self.owner.lock().await.is_some();
            let result = self.exchange(name, request.clone()).await;
            if !matches!(result, Err(BackupError::Unavailable(_))) {
                return result;
            }
            *self.owner.lock().await = None;
            if had_owner {
                self.exchange(name, request).await
            } else {
                result
            }
        })
    }
}

/// Returns the routes on which this server offers its directories to the other servers.
pub fn router(app: Backups) -> Router {
    Router::new()
        .route(
            &format!("{ROUTE_PREFIX}/{{repository}}/{{operation}}"),
            post(serve),
        )
        .with_state(app)
}

#[derive(serde::Deserialize)]
struct ObjectQuery {
    directory: std::path::PathBuf,
    /// The object or prefix. A probe has none.
    #[serde(default)]
    name: String,
}

async fn read_object(body: Body) -> Result<Vec<u8>, ApiError> {
    let bytes = axum::body::to_bytes(body, usize::try_from(MAX_BODY_BYTES).unwrap_or(usize::MAX)).await;
    let bytes = bytes.map_err(|error| invalid(format!("cannot read the object: {error}")))?;
    Ok(bytes.into())
}

async fn serve(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((repository, operation)): Path<(String, String)>,
    Query(ObjectQuery { directory, name }): Query<ObjectQuery>,
    body: Body,
) -> Result<Response, ApiError> {
    if !ctx.actor().is_service("plasmavmc") {
        let message = "this route requires the certificate of a PlasmaVMC server";
        return Err(ApiError::new(ErrorKind::PermissionDenied, message));
    }
    // This confines a request to repositories. It also keeps an unmounted directory from looking like a
    // repository whose objects are gone.
    let location = Location::Directory(directory.clone());
    match location.repository_id().await.map_err(api_error)? {
        None => return Ok(NOT_HERE.into_response()),
        Some(id) if id != repository => return Ok(OTHER_REPOSITORY.into_response()),
        Some(_) => {}
    }
    let request = match operation.as_str() {
        "probe" => return Ok(StatusCode::OK.into_response()),
        "get" => ObjectRequest::Get,
        "put" => ObjectRequest::Put(read_object(body).await?),
        "delete" => ObjectRequest::Delete,
        "list" => ObjectRequest::List,
        "directories" => ObjectRequest::ListDirectories,
        _ => return Err(invalid(format!("unknown operation `{operation:.40}`"))),
    };
    if matches!(request, ObjectRequest::Put(_) | ObjectRequest::Delete) {
        app.repositories.check_not_drill()?;
        let location = TargetLocation::Directory(directory.clone());
        if let Some(reason) = app.repositories.volatility(&location).await? {
            let message = format!(
                "no backup is written to `{}`, because it is {reason}",
                directory.display()
            );
            return Err(precondition(message));
        }
    }
    let response = hearth_backup::serve_directory(&directory, &name, request).await;
    Ok(match response.map_err(api_error)? {
        ObjectResponse::Body(body) => body.into_response(),
        ObjectResponse::Absent => ABSENT.into_response(),
        ObjectResponse::TooLarge => TOO_LARGE.into_response(),
        ObjectResponse::Unreadable => UNREADABLE.into_response(),
    })
}

/// Whether `directory` on this machine holds the repository with this id.
pub(crate) async fn holds_repository(directory: &FilePath, repository: &str) -> Result<bool, ApiError> {
    let id = Location::Directory(directory.to_owned()).repository_id().await;
    Ok(id.map_err(api_error)?.as_deref() == Some(repository))
}
