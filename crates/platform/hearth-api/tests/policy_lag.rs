//! Tests of requests that reach a service before its watch has delivered a new project or credential.
//!
//! A service follows the authorization policy through a watch on Chainfire. Here, that connection passes
//! through a proxy with a *gate*, which the test closes to hold the watch's events back.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use chainfire_client::{Client, ClientConfig};
use hearth_api::{Api, Path, RequestStore, routes};
use hearth_service::error::ApiError;
use hearth_service::tasks::Kind;
use hearth_types::{BindingId, OrganisationId, PrincipalId, ProjectId};
use iam_client::testing::{DOMAIN, ISSUER, TestWorld};
use iam_client::{Authorizer, AuthorizerConfig, Node, OpContext, Role, RoleRef, Subject, records};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::RwLock;
use tower::ServiceExt;
use utoipa_axum::router::OpenApiRouter;
use uuid::Uuid;

use crate::fixture::Chainfire;

/// Delay between sending a request and letting the service receive the policy change.
const LAG: Duration = Duration::from_millis(50);

#[utoipa::path(get, path = "/v1/projects/{project}/thing")]
async fn show(ctx: OpContext, Path(project): Path<String>) -> Result<(), ApiError> {
    ctx.authorizer()
        .check_project(ctx.actor(), "vmc.vm.get", &project.parse().unwrap())?;
    Ok(())
}

/// Proxies a connection to `address`, holding back responses while `gate` is locked for writing.
async fn forward(mut client: TcpStream, address: &str, gate: &RwLock<()>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(address).await?;
    let (mut requests, mut to_client) = client.split();
    let (mut responses, mut to_server) = server.split();
    let respond = async {
        let mut bytes = vec![];
        while responses.read_buf(&mut bytes).await? > 0 {
            let _open = gate.read().await;
            to_client.write_all(&std::mem::take(&mut bytes)).await?;
        }
        Ok(())
    };
    tokio::try_join!(tokio::io::copy(&mut requests, &mut to_server), respond).map(drop)
}

/// Returns a Chainfire client that receives nothing while `gate` is locked for writing.
async fn gated_client(chainfire: &Chainfire, gate: Arc<RwLock<()>>) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = ClientConfig::new([listener.local_addr().unwrap().to_string()]);
    let tasks = chainfire.tasks.clone();
    let address = chainfire.address.clone();
    chainfire.tasks.spawn("proxy", Kind::Background, async move {
        while let Ok((client, _)) = listener.accept().await {
            let address = address.clone();
            let gate = gate.clone();
            tasks.spawn("connection", Kind::Background, async move {
                Ok(forward(client, &address, &gate).await?)
            });
        }
        Ok(())
    });
    Client::connect(&config, Some(chainfire.identity.clone())).unwrap()
}

struct Service {
    chainfire: Chainfire,
    gate: Arc<RwLock<()>>,
    router: Router,
}

impl Service {
    async fn start() -> Self {
        let chainfire = Chainfire::start().await;
        let gate = Arc::default();
        let client = gated_client(&chainfire, Arc::clone(&gate)).await;
        let config = AuthorizerConfig::new(ISSUER, DOMAIN);
        let authorizer = Authorizer::start(client, config, &chainfire.tasks).await.unwrap();
        let shared_authorizer = authorizer.clone();
        let requests = RequestStore::new(&chainfire.client, "/test/", &chainfire.tasks, move |parts| {
            shared_authorizer.caller_scope(parts)
        });
        let api = Api::new("Test", "Things.", OpenApiRouter::new().routes(routes!(show)));
        let router = api.into_router(authorizer, requests, Router::new());
        Self {
            chainfire,
            gate,
            router,
        }
    }

    /// Commits `changes` and, before the service has received them, requests the thing in `project` with the
    /// API key `secret`. Returns the response's status.
    async fn status_after(&self, changes: &[(String, Value)], secret: &str, project: &str) -> u16 {
        let config = ClientConfig::new([self.chainfire.address.clone()]);
        let writer = Client::connect(&config, Some(self.chainfire.identity.clone())).unwrap();
        let gate_guard = self.gate.write().await;
        // Aegis writes this key with every change of the policy.
        let marker = (records::POLICY_KEY.to_owned(), json!({"v": records::VERSION}));
        for (key, value) in changes.iter().chain([&marker]) {
            writer.put(key, value.to_string()).await.unwrap();
        }
        let request = Request::get(format!("/v1/projects/{project}/thing"))
            .header("authorization", format!("Bearer {secret}"))
            .body(Body::empty());
        let open_gate = async {
            tokio::time::sleep(LAG).await;
            drop(gate_guard);
        };
        let (response, ()) = tokio::join!(self.router.clone().oneshot(request.unwrap()), open_gate);
        response.unwrap().status().as_u16()
    }
}

struct Project {
    id: ProjectId,
    /// The key and value to store in Chainfire.
    record: (String, Value),
}

fn project(organisation: OrganisationId, name: &str) -> Project {
    let id = ProjectId::from_uuid(Uuid::now_v7());
    let record = json!({"v": records::VERSION, "name": name, "organisation": organisation});
    Project {
        id,
        record: (records::project_key(id), record),
    }
}

/// Returns the key and value of a record that makes `user` an admin of `node`.
fn binding(user: PrincipalId, node: Node) -> (String, Value) {
    let subject = Subject::User(user);
    let role = RoleRef::from(Role::Admin);
    let record = json!({"v": records::VERSION, "subject": subject, "role": role, "node": node});
    (records::binding_key(BindingId::from_uuid(Uuid::now_v7())), record)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_key_project_and_membership_take_effect_immediately() {
    let service = Service::start().await;
    // `world` only generates IDs and API keys. The service knows nothing until it is written to Chainfire.
    let world = TestWorld::new().unwrap();
    let user = world.user("ada").unwrap();
    let new_api_key = || world.api_key(user, None, u64::MAX).unwrap();
    let (key, secret) = new_api_key();
    // This key's record is never written to Chainfire.
    let (_, unknown_secret) = new_api_key();
    let organisation = OrganisationId::from_uuid(Uuid::now_v7());
    let [shop, blog, foreign] = ["shop", "blog", "foreign"].map(|name| project(organisation, name));
    let v = records::VERSION;

    // A new user with a new key can use the key at once.
    let new_user_and_key = [
        (
            records::organisation_key(organisation),
            json!({"v": v, "name": "default"}),
        ),
        (
            records::principal_key(user),
            json!({"v": v, "kind": "user", "name": "ada", "disabled": false, "epoch": 0}),
        ),
        (
            records::api_key_key(key),
            json!(world.authorizer().snapshot().api_key(key)),
        ),
        shop.record,
        binding(user, Node::Project(shop.id)),
    ];
    assert_eq!(
        service.status_after(&new_user_and_key, &secret, "shop").await,
        200
    );

    // A new project can be used at once.
    let new_project = [blog.record, binding(user, Node::Project(blog.id))];
    assert_eq!(service.status_after(&new_project, &secret, "blog").await, 200);

    let new_member = [binding(user, Node::Project(foreign.id))];
    // A project stays hidden until the user is a member.
    assert_eq!(
        service.status_after(&[foreign.record], &secret, "foreign").await,
        404
    );
    assert_eq!(service.status_after(&new_member, &secret, "foreign").await, 200);

    // A project or key that is not in Chainfire is still refused.
    assert_eq!(service.status_after(&[], &secret, "missing").await, 404);
    assert_eq!(service.status_after(&[], &unknown_secret, "shop").await, 401);
}
