//! End-to-end test of Aegis with real TLS and a real process of Chainfire, the cluster's key-value store.
//!
//! It runs two Aegis replicas and one authorizer. An authorizer is the library with which other services
//! check tokens and permissions locally, against a snapshot of the policy that follows Chainfire.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use crate::common::browser::field;
use chainfire_client::ClientConfig;
use hearth_service::config::ServiceConfig;
use hearth_service::http_client::direct_with_tls;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use iam_client::wire::{
    AuditQuery, BootstrapRequest, CheckRequest, NewBinding, NewProject, NewServiceAccount, NewUser,
    SessionRequest, UserChange,
};
use iam_client::{
    AegisClient, AuthnError, Authorizer, AuthorizerConfig, ClientError, Denied, DevicePollResult,
    ResourceRef, Role, Session, certs, trail,
};
use iam_server::{AegisConfig, Config};
use test_cluster::{Member, Pki};
use test_env::wait;

const DOMAIN: &str = "hearth.test";
const BOOTSTRAP_TOKEN: &str = "bootstrap-token-0123456789abcdef";
const PASSWORD: &str = "correct horse battery";
/// Upper bound for every wait. It is generous because the host may be under load.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], test_env::reserve_port().unwrap()))
}

/// A single Chainfire member, and a directory with the cluster's certificates.
struct Cluster {
    store: Member,
    pki: Pki,
}

impl Cluster {
    async fn start() -> Self {
        let pki = Pki::new(DOMAIN);
        let dir = pki.dir.path();
        std::fs::write(dir.join("ca.key"), pki.authority.key_pem()).unwrap();
        std::fs::write(dir.join("bootstrap.token"), format!("{BOOTSTRAP_TOKEN}\n")).unwrap();
        std::fs::write(dir.join("seal.key"), [5; 32]).unwrap();
        let cluster = Self {
            store: Member::start_single(&pki),
            pki,
        };
        test_cluster::leader(&cluster.client("operator/root"))
            .await
            .unwrap();
        cluster
    }

    /// Returns a Chainfire client whose certificate has `identity`, such as `operator/root`.
    fn client(&self, identity: &str) -> chainfire_client::Client {
        self.pki.client([self.store.client.clone()], identity)
    }

    fn ca(&self) -> PathBuf {
        self.pki.ca()
    }

    /// Returns the configuration of the Aegis replica `name`.
    fn config(&self, name: &str, listen: SocketAddr, public_url: &str) -> Config {
        let path = |file: &str| self.pki.dir.path().join(file);
        std::fs::create_dir_all(path(name)).unwrap();
        Config {
            service: ServiceConfig {
                name: name.to_owned(),
                data_dir: path(name),
                log_level: "info".to_owned(),
                shutdown_grace_s: 5,
                renew_certificate_at: None,
                address: None,
            },
            tls: self.pki.issue("service/aegis"),
            chainfire_client: ClientConfig::new([self.store.client.clone()]),
            aegis: AegisConfig {
                project_services: Default::default(),
                listen,
                public_url: public_url.to_owned(),
                previous_public_url: None,
                console_url: None,
                public_address: None,
                domain: DOMAIN.to_owned(),
                ca_key: path("ca.key"),
                bootstrap_token_file: path("bootstrap.token"),
                seal_key_file: path("seal.key"),
                access_token_lifetime_s: 600,
                audit_keep_days: 400,
                audit_max_records: None,
                audit_pd: Vec::new(),
            },
        }
    }

    /// Starts an embedded authorizer, as PlasmaVMC and FlashDNS do.
    async fn embedded_authorizer(&self, issuer: &str, tasks: &Tasks) -> Authorizer {
        let client = self.client("service/plasmavmc");
        Authorizer::start(client, AuthorizerConfig::new(issuer, DOMAIN), tasks)
            .await
            .unwrap()
    }
}

async fn eventually<T>(description: &str, poll: impl AsyncFnMut() -> Option<T>) -> T {
    wait::until_async(description, WAIT_TIMEOUT, poll).await
}

fn bootstrap_request(username: &str) -> BootstrapRequest {
    BootstrapRequest {
        token: BOOTSTRAP_TOKEN.to_owned(),
        username: username.parse().unwrap(),
        password: PASSWORD.to_owned(),
    }
}

/// Signs in as `username` and returns a client whose access token may create credentials.
async fn signed_in_client(client: &AegisClient, username: &str) -> AegisClient {
    let tokens = start_session(client, username).await;
    let refresh = tokens.refresh_token.unwrap();
    let tokens = client.refresh_for_credentials(&refresh).await.unwrap();
    client.with_token(&tokens.access_token)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn two_replicas_and_an_embedded_authorizer_share_state() {
    let cluster = Cluster::start().await;
    let tasks = Tasks::new();
    let first_address = free_address();
    let second_address = free_address();
    let issuer = format!("https://{first_address}");

    // Both replicas start at the same time on an empty store. One creates the initial state, and the other
    // reads it.
    let (first, second) = tokio::join!(
        iam_server::run(cluster.config("aegis-1", first_address, &issuer), tasks.clone()),
        iam_server::run(cluster.config("aegis-2", second_address, &issuer), tasks.clone())
    );
    first.unwrap();
    second.unwrap();
    let authorizer = cluster.embedded_authorizer(&issuer, &tasks).await;
    let first_replica = AegisClient::new(&issuer, &cluster.ca()).unwrap();
    let second_replica = AegisClient::new(&format!("https://{second_address}"), &cluster.ca()).unwrap();

    // Send concurrent bootstrap requests to both replicas.
    let first_bootstrap = bootstrap_request("root");
    let second_bootstrap = bootstrap_request("toor");
    let outcomes = tokio::join!(
        first_replica.bootstrap(&first_bootstrap),
        second_replica.bootstrap(&second_bootstrap)
    );
    let admin = match outcomes {
        (Ok(_), Err(ClientError::Api { .. })) => "root",
        (Err(ClientError::Api { .. }), Ok(_)) => "toor",
        other => panic!("exactly one bootstrap must succeed: {other:?}"),
    };

    // Either replica may have won. If the first has, the second learns of the administrator through its
    // watch.
    let request = SessionRequest {
        username: admin.to_owned(),
        password: PASSWORD.to_owned(),
        code: None,
    };
    eventually("the sign-in at the second replica", async || {
        second_replica.sign_in(&request).await.ok()
    })
    .await;

    // The scenarios share the cluster, and later ones use what earlier ones have created.
    let root = signed_in_client(&first_replica, admin).await;
    permission_changes_reach_the_authorizer(&root, &second_replica, &authorizer).await;
    service_account_lifecycle(&root).await;
    device_flow(&cluster, &first_replica, &issuer, admin).await;
    untrusted_certificates_are_refused(&cluster, &issuer).await;
    certificates_renew(&cluster, &issuer).await;
    an_idempotent_request_runs_once(&cluster, [first_address, second_address], admin).await;
    a_stale_update_is_refused(&cluster, [first_address, second_address], admin).await;
    a_new_issuer_url_is_accepted(&cluster, admin, &authorizer, &tasks).await;
    audit_log_verifies(&root, &second_replica).await;
    secrets_are_sealed(&cluster).await;
    a_stale_authorizer_denies_writes(cluster, &authorizer).await;
    tasks.stop("the test is over");
    assert!(tasks.finished(WAIT_TIMEOUT).await);
}

/// Secrets are stored encrypted, including password hashes, so read access to Chainfire does not allow
/// offline guessing.
async fn secrets_are_sealed(cluster: &Cluster) {
    let client = cluster.client("operator/root");
    let listing = client.list("/aegis/v1/secret/").await.unwrap();
    // Make sure that the loop below checks something.
    assert!(listing.kvs.len() > 3, "{} secrets", listing.kvs.len());
    for kv in listing.kvs {
        let is_json = serde_json::from_slice::<serde_json::Value>(&kv.value).is_ok();
        let contains_hash = kv.value.windows(6).any(|window| window == b"argon2");
        assert!(!is_json, "{} is not sealed", kv.key_text());
        assert!(!contains_hash, "{} is not sealed", kv.key_text());
    }
}

/// The audit log verifies against its checkpoint although both replicas have appended to it, sometimes
/// concurrently.
async fn audit_log_verifies(root: &AegisClient, anonymous_client: &AegisClient) {
    let state = root.audit_state().await.unwrap();
    let key: trail::LogKey = state.key.parse().unwrap();
    let checkpoint = key.verify_checkpoint(&state.checkpoint).unwrap();
    let earlier_checkpoints = Vec::new();
    let mut verifier = trail::Verifier::new(state.start, earlier_checkpoints);
    while verifier.next() < checkpoint.size {
        for record in root.audit_records(verifier.next()).await.unwrap() {
            verifier.push(record.as_bytes()).unwrap();
        }
    }
    assert_eq!(verifier.finish(&checkpoint).unwrap().size, checkpoint.size);
    assert!(
        anonymous_client.audit_state().await.is_err(),
        "the audit state must require authentication"
    );
}

/// Creates the project `web` and the user `otto`, and follows a grant and two revocations to the authorizer.
async fn permission_changes_reach_the_authorizer(
    root: &AegisClient,
    second_replica: &AegisClient,
    authorizer: &Authorizer,
) {
    let project = root
        .create_project(&NewProject {
            name: "web".parse().unwrap(),
            organisation: None,
            folder: None,
        })
        .await
        .unwrap();
    root.create_user(&NewUser {
        name: "otto".parse().unwrap(),
        password: PASSWORD.to_owned(),
    })
    .await
    .unwrap();
    let grant = NewBinding {
        subject: "user/otto".to_owned(),
        role: Role::Operator.to_string(),
        on: "project/web".to_owned(),
        condition: None,
    };
    let binding = root.create_binding(&grant).await.unwrap();

    // A token from the other replica gives access at the authorizer.
    let request = SessionRequest {
        username: "otto".to_owned(),
        password: PASSWORD.to_owned(),
        code: None,
    };
    let tokens = eventually("the new user at the second replica", async || {
        second_replica.sign_in(&request).await.ok()
    })
    .await;
    let token = tokens.access_token;
    let actor = eventually("the new user at the authorizer", async || {
        authorizer.authenticate(&token, SystemTime::now()).ok()
    })
    .await;
    assert_eq!(actor.name(), "otto");
    let vm = ResourceRef::Child {
        project: project.id,
        kind: "vm",
        id: "one".to_owned(),
    };
    eventually("the grant", async || {
        authorizer.check(&actor, "vmc.vm.create", &vm).ok()
    })
    .await;

    // A revocation arrives through the watch. That normally takes far less than the five seconds for which an
    // authorizer that is cut off from Chainfire keeps allowing changes.
    root.delete_binding(&binding.id.to_string()).await.unwrap();
    let started_at = Instant::now();
    eventually("the revocation", async || {
        authorizer.check(&actor, "vmc.vm.create", &vm).err()
    })
    .await;
    println!("a revocation was seen after {:?}", started_at.elapsed());
    // Without any binding, the user may not even learn that the VM exists.
    assert_eq!(
        authorizer.check(&actor, "vmc.vm.create", &vm),
        Err(Denied::Invisible)
    );

    // Disabling the user revokes both the access token and the refresh token.
    root.change_user("otto", &UserChange { disabled: true })
        .await
        .unwrap();
    wait::until_async(
        "the disabled user's token to be revoked",
        WAIT_TIMEOUT,
        async || authorizer.authenticate(&token, SystemTime::now()) == Err(AuthnError::Revoked),
    )
    .await;
    let refused = second_replica
        .refresh(&tokens.refresh_token.unwrap())
        .await
        .unwrap_err();
    assert!(matches!(refused, ClientError::OAuth { .. }), "{refused:?}");

    authorizer_reaches_a_revision(root, authorizer).await;
}

/// `wait_for_revision` returns for the revision that the authorizer already has. It also returns for the
/// revision of a permission check, although no policy has changed at that revision.
async fn authorizer_reaches_a_revision(root: &AegisClient, authorizer: &Authorizer) {
    let revision = authorizer.revision();
    assert_eq!(authorizer.wait_for_revision(revision, WAIT_TIMEOUT).await, Ok(()));
    let check = CheckRequest {
        subject: None,
        action: "iam.user.create".to_owned(),
        on: "root".to_owned(),
        given: None,
    };
    let response = root.check(&check).await.unwrap();
    assert!(response.allowed);
    assert_eq!(
        authorizer
            .wait_for_revision(response.revision, WAIT_TIMEOUT)
            .await,
        Ok(())
    );
}

/// Needs the project `web`.
async fn service_account_lifecycle(root: &AegisClient) {
    root.create_service_account(
        "web",
        &NewServiceAccount {
            name: "robot".parse().unwrap(),
        },
    )
    .await
    .unwrap();
    let secret = root.create_secret("web", "robot").await.unwrap();
    let tokens = root
        .client_credentials(&secret.client_id, &secret.client_secret)
        .await
        .unwrap();
    let whoami = root.with_token(&tokens.access_token).whoami().await.unwrap();
    assert_eq!(whoami.subject, "service-account/web/robot");

    assert_eq!(root.service_accounts("web").await.unwrap().len(), 1);
    root.delete_service_account("web", "robot").await.unwrap();
    assert!(root.service_accounts("web").await.unwrap().is_empty());
    // The cluster has only the three built-in roles.
    assert_eq!(root.roles().await.unwrap().len(), 3);

    let latest_two = AuditQuery {
        limit: Some(2),
        ..AuditQuery::default()
    };
    let audit_page = root.audit_page(&latest_two).await.unwrap();
    assert_eq!(audit_page.items[0].action, "iam.serviceaccount.delete");
    assert_eq!(audit_page.items[0].address, "127.0.0.1");
    assert!(audit_page.next_page.is_some());
}

/// Runs the device authorization flow: the CLI polls while the user approves in a browser.
async fn device_flow(cluster: &Cluster, client: &AegisClient, issuer: &str, admin: &str) {
    let max_age = None;
    let authorization = client.device_begin(max_age).await.unwrap();
    let interval = Duration::from_secs(authorization.interval);
    let pending = client
        .device_poll(&authorization.device_code, interval)
        .await
        .unwrap();
    assert!(
        matches!(pending, DevicePollResult::Pending(pause) if pause == interval),
        "{pending:?}"
    );

    approve_in_browser(cluster, issuer, admin, &authorization).await;

    // The CLI gets a session, whose access token lasts 600 seconds.
    tokio::time::sleep(interval).await;
    let DevicePollResult::Done(tokens) = client
        .device_poll(&authorization.device_code, interval)
        .await
        .unwrap()
    else {
        panic!("approved and still pending");
    };
    let session = Session::new(tokens, SystemTime::now());
    assert!(!session.needs_refresh(SystemTime::now()));
    assert!(session.needs_refresh(SystemTime::now() + 600 * SECOND));
    let refreshed = client.refresh(&session.refresh_token.unwrap()).await.unwrap();
    let whoami = client.with_token(&refreshed.access_token).whoami().await.unwrap();
    assert_eq!(whoami.subject, format!("user/{admin}"));

    // After the refresh token is revoked, the session cannot be refreshed.
    client
        .revoke(&refreshed.refresh_token.clone().unwrap())
        .await
        .unwrap();
    let error_after_revoke = client
        .refresh(&refreshed.refresh_token.unwrap())
        .await
        .unwrap_err();
    assert!(
        matches!(&error_after_revoke, ClientError::OAuth { error, .. } if error == "invalid_grant"),
        "{error_after_revoke:?}"
    );
}

/// Approves the device request as `admin` over real HTTPS, handling the session cookie by hand.
async fn approve_in_browser(
    cluster: &Cluster,
    issuer: &str,
    admin: &str,
    authorization: &iam_client::wire::DeviceAuthorization,
) {
    // The user opens the link and signs in.
    let tls = hearth_service::tls::anonymous_client_config(&cluster.ca()).unwrap();
    let browser = direct_with_tls(&tls).build().unwrap();
    let page = browser
        .get(&authorization.verification_uri_complete)
        .send()
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    assert!(page.contains(&authorization.user_code), "{page}");
    let return_path = field(&page, "then").unwrap();
    let sign_in_response = browser
        .post(format!("{issuer}/sign-in"))
        .header("origin", issuer)
        .form(&[
            ("then", return_path.as_str()),
            ("username", admin),
            ("password", PASSWORD),
        ])
        .send()
        .await
        .unwrap();
    assert_eq!(sign_in_response.status(), 303);
    assert_eq!(sign_in_response.headers()["location"], return_path.as_str());
    let set_cookie = sign_in_response.headers()["set-cookie"].to_str().unwrap();
    let cookie = set_cookie.split(';').next().unwrap().to_owned();

    // The user approves the device.
    let page = browser
        .get(&authorization.verification_uri_complete)
        .header("cookie", &cookie)
        .send()
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    let form = [
        ("user_code", authorization.user_code.as_str()),
        ("token", &field(&page, "token").unwrap()),
        ("decision", "approve"),
    ];
    let approval = browser
        .post(&authorization.verification_uri)
        .header("origin", issuer)
        .header("cookie", &cookie)
        .form(&form)
        .send()
        .await
        .unwrap();
    assert_eq!(approval.status(), 200);
}

/// TLS connections fail with a peer whose certificate is from another cluster, forged or expired. The client
/// reports a failed handshake as `Unreachable`.
async fn untrusted_certificates_are_refused(cluster: &Cluster, issuer: &str) {
    // A client that trusts only another CA refuses the server.
    let foreign = Pki::new(DOMAIN);
    let client = AegisClient::new(issuer, &foreign.ca()).unwrap();
    assert!(
        matches!(client.roles().await, Err(ClientError::Unreachable { .. })),
        "a server of another CA"
    );

    // A client certificate with a valid identity, but issued by another CA.
    let mut files = foreign.issue("service/aegis");
    files.ca = cluster.ca();
    let intruder = AegisClient::with_identity(issuer, &Identity::load(&files).unwrap()).unwrap();
    assert!(
        matches!(intruder.whoami().await, Err(ClientError::Unreachable { .. })),
        "a client of another CA"
    );

    // An operator certificate that a node has signed with its own key, as if the node were an intermediate
    // CA.
    let node = cluster.pki.issue("node/thief");
    let read = |path: &Path| std::fs::read_to_string(path).unwrap();
    let node_key = rcgen::KeyPair::from_pem(&read(&node.key)).unwrap();
    let node_issuer = rcgen::Issuer::from_ca_cert_pem(&read(&node.cert), node_key).unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let uri = format!("spiffe://{DOMAIN}/operator/root").try_into().unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri));
    let key = rcgen::KeyPair::generate().unwrap();
    let forged = params.signed_by(&key, &node_issuer).unwrap();
    // Replace the node's files with the forged chain and its key.
    std::fs::write(&node.cert, forged.pem() + &read(&node.cert)).unwrap();
    std::fs::write(&node.key, key.serialize_pem()).unwrap();
    let forger = AegisClient::with_identity(issuer, &Identity::load(&node).unwrap()).unwrap();
    assert!(
        matches!(forger.whoami().await, Err(ClientError::Unreachable { .. })),
        "a certificate signed by a node"
    );

    // An expired certificate from this cluster's CA.
    let files = cluster.pki.issue_for("service/late", Duration::ZERO);
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let expired = AegisClient::with_identity(issuer, &Identity::load(&files).unwrap()).unwrap();
    assert!(
        matches!(expired.whoami().await, Err(ClientError::Unreachable { .. })),
        "an expired certificate"
    );
}

async fn certificates_renew(cluster: &Cluster, issuer: &str) {
    // Start with a short-lived certificate, so that the renewed one expires later.
    let files = cluster
        .pki
        .issue_for("service/flashdns", Duration::from_secs(600));
    let identity = Identity::load(&files).unwrap();
    let before = std::fs::read_to_string(&files.cert).unwrap();
    certs::renew(&identity, issuer).await.unwrap();
    assert_ne!(std::fs::read_to_string(&files.cert).unwrap(), before);

    // The new certificate matches the new key, has the same identity, and is accepted by the server.
    let renewed = Identity::load(&files).unwrap();
    assert_eq!(renewed.local_identity().path, "service/flashdns");
    let (_, old_expiry) = identity.validity();
    let (_, new_expiry) = renewed.validity();
    // A renewed certificate lasts 30 days.
    assert!(new_expiry > old_expiry || new_expiry > SystemTime::now() + 20 * DAY);
    let whoami = AegisClient::with_identity(issuer, &renewed)
        .unwrap()
        .whoami()
        .await
        .unwrap();
    assert_eq!(whoami.subject, "workload/service/flashdns");

    // The renewal stages its files with the extension `.next`. No such file is left.
    let names: Vec<_> = std::fs::read_dir(cluster.pki.dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert!(
        !names.iter().any(|name| name.to_string_lossy().ends_with(".next")),
        "{names:?}"
    );

    // A client without a certificate is not authenticated.
    let error = AegisClient::new(issuer, &cluster.ca())
        .unwrap()
        .whoami()
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            ClientError::Api {
                kind: hearth_types::ErrorKind::Unauthenticated,
                ..
            }
        ),
        "{error:?}"
    );
}

/// When Chainfire is down, the authorizer denies writes with `Denied::Stale` but still allows reads.
async fn a_stale_authorizer_denies_writes(mut cluster: Cluster, authorizer: &Authorizer) {
    let root = hearth_service::tls::PeerIdentity {
        trust_domain: DOMAIN.to_owned(),
        path: "operator/root".to_owned(),
    };
    let actor = authorizer.authenticate_peer(&root).unwrap();
    // `vmc.image.import` stands for any write, and `vmc.node.list` for any read.
    let authorize = |action| authorizer.check(&actor, action, &ResourceRef::Root).map(|_| ());
    eventually("a fresh snapshot", async || authorize("vmc.image.import").ok()).await;

    cluster.store.kill();
    let started_at = Instant::now();
    eventually("the snapshot to become stale", async || {
        authorize("vmc.image.import").err()
    })
    .await;
    println!("changes were refused after {:?}", started_at.elapsed());
    assert_eq!(authorize("vmc.image.import"), Err(Denied::Stale));
    assert_eq!(authorize("vmc.node.list"), Ok(()), "reads must still be allowed");
    assert_eq!(
        authorizer
            .wait_for_revision(i64::MAX, Duration::from_millis(100))
            .await,
        Err(Denied::Stale)
    );

    // Chainfire restarts with the same data, and the authorizer recovers without being restarted.
    cluster.store.start();
    eventually("the snapshot to be fresh again", async || {
        authorize("vmc.image.import").ok()
    })
    .await;
}

async fn start_session(client: &AegisClient, username: &str) -> iam_client::wire::TokenResponse {
    let request = SessionRequest {
        username: username.to_owned(),
        password: PASSWORD.to_owned(),
        code: None,
    };
    client.sign_in(&request).await.unwrap()
}

/// A request with an idempotency key runs once across both replicas, and a repetition gets the stored
/// response. That response contains a secret, so it is not replayed for a token that could not have created
/// the secret.
async fn an_idempotent_request_runs_once(
    cluster: &Cluster,
    [first_address, second_address]: [SocketAddr; 2],
    admin: &str,
) {
    let client_with_key = |urls: String| {
        AegisClient::new(&urls, &cluster.ca())
            .unwrap()
            .with_idempotency_key("once")
    };
    let first_replica = client_with_key(format!("https://{first_address}"));
    // The second client's list of URLs starts with an address at which nothing listens.
    let dead_address = free_address();
    let second_replica = client_with_key(format!("https://{dead_address},https://{second_address}"));
    let admin_at_first = signed_in_client(&first_replica, admin).await;
    let admin_at_second = signed_in_client(&second_replica, admin).await;
    assert_eq!(
        admin_at_second.url(),
        format!("https://{second_address}"),
        "the dead node is skipped"
    );

    let check = CheckRequest {
        subject: None,
        action: "iam.user.list".to_owned(),
        on: "root".to_owned(),
        given: None,
    };
    assert!(
        admin_at_first.check(&check).await.unwrap().allowed,
        "a permission check must not consume the idempotency key"
    );

    let new_api_key = iam_client::wire::NewApiKey {
        name: "once".parse().unwrap(),
        subject: None,
        days: None,
        limit: None,
    };
    let created = admin_at_first.create_api_key(&new_api_key).await.unwrap();
    assert_eq!(
        admin_at_second.create_api_key(&new_api_key).await.unwrap(),
        created
    );

    let ordinary_token = start_session(&first_replica, admin).await.access_token;
    let ordinary_client = first_replica.with_token(&ordinary_token);
    let refused = ordinary_client.create_api_key(&new_api_key).await.unwrap_err();
    assert!(refused.to_string().contains("ordinary access token"), "{refused}");
}

/// An ETag that one update has used is refused for the next, also at another replica.
async fn a_stale_update_is_refused(
    cluster: &Cluster,
    [first_address, second_address]: [SocketAddr; 2],
    admin: &str,
) {
    let aegis = AegisClient::new(&format!("https://{first_address}"), &cluster.ca()).unwrap();
    let new_user = NewUser {
        name: "tagged".parse().unwrap(),
        password: PASSWORD.to_owned(),
    };
    signed_in_client(&aegis, admin)
        .await
        .create_user(&new_user)
        .await
        .unwrap();
    let token = start_session(&aegis, admin).await.access_token;
    let tls = hearth_service::tls::anonymous_client_config(&cluster.ca()).unwrap();
    let http = direct_with_tls(&tls).build().unwrap();

    // Two kinds of resource are updated: the user, and the boundary that caps the user's permissions.
    let disable = serde_json::json!({"disabled": true});
    let boundary = serde_json::json!({"subject": "user/tagged", "limit": {"role": "viewer", "on": "root"}});
    for (method, path, read_query, body) in [
        (reqwest::Method::PATCH, "/v1/users/tagged", "", disable),
        (
            reqwest::Method::PUT,
            "/v1/boundaries",
            "?subject=user/tagged",
            boundary,
        ),
    ] {
        let read = http
            .get(format!("https://{first_address}{path}{read_query}"))
            .bearer_auth(&token);
        let etag = read.send().await.unwrap().headers()["etag"].clone();
        for (replica, status) in [(first_address, 200), (second_address, 412)] {
            let update = http.request(method.clone(), format!("https://{replica}{path}"));
            let update = update.bearer_auth(&token).header("if-match", &etag).json(&body);
            assert_eq!(update.send().await.unwrap().status(), status, "{path}");
        }
    }
}

/// A third replica starts with a new public URL, which becomes the issuer of its tokens. An authorizer that
/// is still configured with the old issuer learns the new issuer from Chainfire.
async fn a_new_issuer_url_is_accepted(
    cluster: &Cluster,
    admin: &str,
    authorizer: &Authorizer,
    tasks: &Tasks,
) {
    const NEW_ISSUER: &str = "https://cloud.test:8440";
    let third_address = free_address();
    iam_server::run(
        cluster.config("aegis-3", third_address, NEW_ISSUER),
        tasks.clone(),
    )
    .await
    .unwrap();
    let third_replica = AegisClient::new(&format!("https://{third_address}"), &cluster.ca()).unwrap();
    let token = start_session(&third_replica, admin).await.access_token;
    let issuers = third_replica.with_token(&token).issuers().await.unwrap();
    assert_eq!(issuers.len(), 2);
    assert_ne!(issuers[0].url, NEW_ISSUER);
    assert!(!issuers[0].current);
    assert_eq!(issuers[1].url, NEW_ISSUER);
    assert!(issuers[1].current);
    eventually("the new issuer at the authorizer", async || {
        authorizer.authenticate(&token, SystemTime::now()).ok()
    })
    .await;
}
