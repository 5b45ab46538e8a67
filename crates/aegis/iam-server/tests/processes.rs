//! End-to-end test of Aegis with a real Chainfire process and real TLS: two Aegis replicas, and an authorizer
//! embedded as in other services.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use crate::common::browser::field;
use chainfire_client::ClientConfig;
use hearth_service::config::ServiceConfig;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use iam_client::wire::{
    AuditQuery, BootstrapRequest, CheckRequest, NewBinding, NewProject, NewServiceAccount, NewUser,
    SessionRequest, UserChange,
};
use iam_client::{
    AegisClient, AuthnError, Authorizer, AuthorizerConfig, ClientError, Denied, DeviceWait, ResourceRef,
    Role, Session, certs, trail,
};
use iam_server::{AegisConfig, Config};
use test_cluster::{Member, Pki};
use test_env::wait;

const DOMAIN: &str = "hearth.test";
const TOKEN: &str = "bootstrap-token-0123456789abcdef";
const PASSWORD: &str = "correct horse battery";
/// Upper bound for every wait. It is generous because the host may be under load.
const PATIENCE: Duration = Duration::from_secs(60);

fn free_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], test_env::keep_port().unwrap()))
}

/// A single Chainfire member, and a directory with the cluster's certificates.
struct Cluster {
    store: Member,
    pki: Pki,
}

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

impl Cluster {
    async fn start() -> Self {
        let pki = Pki::new(DOMAIN);
        let folder = pki.folder.path();
        std::fs::write(folder.join("ca.key"), pki.authority.key_pem()).unwrap();
        std::fs::write(folder.join("bootstrap.token"), format!("{TOKEN}\n")).unwrap();
        std::fs::write(folder.join("seal.key"), [5; 32]).unwrap();
        let cluster = Self {
            store: Member::start_alone(&pki),
            pki,
        };
        test_cluster::leader(&cluster.client("operator/root"))
            .await
            .unwrap();
        cluster
    }

    fn client(&self, path: &str) -> chainfire_client::Client {
        self.pki.client([self.store.client.clone()], path)
    }

    fn ca(&self) -> PathBuf {
        self.pki.ca()
    }

    fn config(&self, name: &str, listen: SocketAddr, public_url: &str) -> Config {
        let path = |file: &str| self.pki.folder.path().join(file);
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
    async fn other_server(&self, issuer: &str, tasks: &Tasks) -> Authorizer {
        let client = self.client("service/plasmavmc");
        Authorizer::start(client, AuthorizerConfig::new(issuer, DOMAIN), tasks)
            .await
            .unwrap()
    }
}

async fn eventually<T>(what: &str, look: impl AsyncFnMut() -> Option<T>) -> T {
    wait::until_async(what, PATIENCE, look).await
}

fn boot(username: &str) -> BootstrapRequest {
    BootstrapRequest {
        token: TOKEN.to_owned(),
        username: username.parse().unwrap(),
        password: PASSWORD.to_owned(),
    }
}

/// Signs in as `username` and returns a client whose access token may create credentials.
async fn signed_in(client: &AegisClient, username: &str) -> AegisClient {
    let request = SessionRequest {
        username: username.to_owned(),
        password: PASSWORD.to_owned(),
        code: None,
    };
    let tokens = client.sign_in(&request).await.unwrap();
    let refresh = tokens.refresh_token.unwrap();
    let tokens = client.refresh_for_credentials(&refresh).await.unwrap();
    client.with_token(&tokens.access_token)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn two_replicas_one_world_and_a_server_that_watches_it() {
    let cluster = Cluster::start().await;
    let tasks = Tasks::new();
    let one = free_port();
    let two = free_port();
    let issuer = format!("https://{one}");
    // Both replicas start at the same time on an empty store. One creates the initial state, and the other
    // reads it.
    let (first, second) = tokio::join!(
        iam_server::run(cluster.config("aegis-1", one, &issuer), tasks.clone()),
        iam_server::run(cluster.config("aegis-2", two, &issuer), tasks.clone())
    );
    first.unwrap();
    second.unwrap();
    let authorizer = cluster.other_server(&issuer, &tasks).await;
    let here = AegisClient::new(&issuer, &cluster.ca()).unwrap();
    let there = AegisClient::new(&format!("https://{two}"), &cluster.ca()).unwrap();

    // Send concurrent bootstrap requests to both replicas.
    let boot_one = boot("root");
    let boot_two = boot("toor");
    let (a, b) = tokio::join!(here.bootstrap(&boot_one), there.bootstrap(&boot_two));
    let admin = match (a, b) {
        (Ok(_), Err(ClientError::Api { .. })) => "root",
        (Err(ClientError::Api { .. }), Ok(_)) => "toor",
        other => panic!("exactly one bootstrap must succeed: {other:?}"),
    };
    // The other replica learns of the administrator through its watch.
    let request = SessionRequest {
        username: admin.to_owned(),
        password: PASSWORD.to_owned(),
        code: None,
    };
    eventually("the sign-in at the second replica", async || {
        there.sign_in(&request).await.ok()
    })
    .await;
    let root = signed_in(&here, admin).await;
    rights_reach_the_server(&root, &there, &authorizer).await;
    service_accounts_and_groups(&root).await;
    device_flow(&cluster, &here, &issuer, admin).await;
    trust_is_checked(&cluster, &issuer).await;
    certificates_renew(&cluster, &issuer).await;
    a_keyed_request_runs_once(&cluster, [one, two], admin).await;
    a_stale_update_is_refused(&cluster, [one, two], admin).await;
    a_renamed_node_is_accepted(&cluster, admin, &authorizer, &tasks).await;
    the_trail_is_whole(&root, &there).await;
    secrets_are_sealed(&cluster).await;
    staleness_is_told(cluster, &authorizer).await;
    tasks.stop("the test is over");
    assert!(tasks.finished(PATIENCE).await);
}

/// Secrets are stored encrypted, including password hashes, so read access to Chainfire does not allow
/// offline guessing.
async fn secrets_are_sealed(cluster: &Cluster) {
    let client = cluster.client("operator/root");
    let listing = client.list("/aegis/v1/secret/").await.unwrap();
    assert!(listing.kvs.len() > 3, "{} secrets", listing.kvs.len());
    for kv in listing.kvs {
        let readable = serde_json::from_slice::<serde_json::Value>(&kv.value).is_ok();
        let hash = kv.value.windows(6).any(|window| window == b"argon2");
        assert!(!readable && !hash, "{} is not sealed", kv.key_text());
    }
}

/// The audit log verifies against its checkpoint although both replicas have appended to it, sometimes
/// concurrently.
async fn the_trail_is_whole(root: &AegisClient, there: &AegisClient) {
    let state = root.audit_state().await.unwrap();
    let key: trail::LogKey = state.key.parse().unwrap();
    let signed = key.open(&state.checkpoint).unwrap();
    let mut verifier = trail::Verifier::new(state.start, Vec::new());
    while verifier.next() < signed.size {
        for record in root.audit_records(verifier.next()).await.unwrap() {
            verifier.push(record.as_bytes()).unwrap();
        }
    }
    assert_eq!(verifier.finish(&signed).unwrap().size, signed.size);
    assert!(
        there.audit_state().await.is_err(),
        "the audit state must require authentication"
    );
}

async fn rights_reach_the_server(root: &AegisClient, there: &AegisClient, authorizer: &Authorizer) {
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
    let request = SessionRequest {
        username: "otto".to_owned(),
        password: PASSWORD.to_owned(),
        code: None,
    };
    let tokens = eventually("the new user at the second replica", async || {
        there.sign_in(&request).await.ok()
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
    // A revocation arrives through the watch, normally well within the five seconds allowed during a
    // partition.
    root.delete_binding(&binding.id.to_string()).await.unwrap();
    let begun = Instant::now();
    eventually("the revocation", async || {
        authorizer.check(&actor, "vmc.vm.create", &vm).err()
    })
    .await;
    println!("a revocation was seen after {:?}", begun.elapsed());
    assert_eq!(
        authorizer.check(&actor, "vmc.vm.create", &vm),
        Err(Denied::Invisible)
    );
    root.change_user("otto", &UserChange { disabled: true })
        .await
        .unwrap();
    eventually("the disabled user's token to be revoked", async || {
        (authorizer.authenticate(&token, SystemTime::now()) == Err(AuthnError::Revoked)).then_some(())
    })
    .await;
    let refused = there.refresh(&tokens.refresh_token.unwrap()).await.unwrap_err();
    assert!(matches!(refused, ClientError::OAuth { .. }), "{refused:?}");
    // `at_least` also returns for a Chainfire revision at which no policy changed.
    let ahead = authorizer.revision();
    assert_eq!(authorizer.at_least(ahead, PATIENCE).await, Ok(()));
    let check = CheckRequest {
        subject: None,
        action: "iam.user.create".to_owned(),
        on: "root".to_owned(),
        given: None,
    };
    let answer = root.check(&check).await.unwrap();
    assert!(answer.allowed);
    assert_eq!(authorizer.at_least(answer.revision, PATIENCE).await, Ok(()));
}

async fn service_accounts_and_groups(root: &AegisClient) {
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
    let me = root.with_token(&tokens.access_token).whoami().await.unwrap();
    assert_eq!(me.subject, "service-account/web/robot");
    assert_eq!(root.service_accounts("web").await.unwrap().len(), 1);
    root.delete_service_account("web", "robot").await.unwrap();
    assert!(root.service_accounts("web").await.unwrap().is_empty());
    assert_eq!(root.roles().await.unwrap().len(), 3);
    let last = AuditQuery {
        limit: Some(2),
        ..AuditQuery::default()
    };
    let trail = root.audit_page(&last).await.unwrap();
    assert_eq!(trail.items[0].action, "iam.serviceaccount.delete");
    assert_eq!(trail.items[0].address, "127.0.0.1");
    assert!(trail.next_page.is_some());
}

/// Runs the device authorization flow: the CLI polls while the user approves in a browser.
async fn device_flow(cluster: &Cluster, client: &AegisClient, issuer: &str, admin: &str) {
    let begun = client.device_begin(None).await.unwrap();
    let interval = Duration::from_secs(begun.interval);
    let pending = client.device_poll(&begun.device_code, interval).await.unwrap();
    assert!(
        matches!(pending, DeviceWait::Pending(pause) if pause == interval),
        "{pending:?}"
    );
    let tls = hearth_service::tls::anonymous_client_config(&cluster.ca()).unwrap();
    let browser = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .unwrap();
    let page = browser
        .get(&begun.verification_uri_complete)
        .send()
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    assert!(page.contains(&begun.user_code), "{page}");
    let then = field(&page, "then").unwrap();
    let signed_in = browser
        .post(format!("{issuer}/sign-in"))
        .header("origin", issuer)
        .form(&[
            ("then", then.as_str()),
            ("username", admin),
            ("password", PASSWORD),
        ])
        .send()
        .await
        .unwrap();
    assert_eq!(signed_in.status(), 303);
    assert_eq!(signed_in.headers()["location"], then.as_str());
    let cookie = signed_in.headers()["set-cookie"].to_str().unwrap();
    let cookie = cookie.split(';').next().unwrap().to_owned();
    let page = browser
        .get(&begun.verification_uri_complete)
        .header("cookie", &cookie)
        .send()
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    let form = [
        ("user_code", begun.user_code.as_str()),
        ("token", &field(&page, "token").unwrap()),
        ("decision", "approve"),
    ];
    let decided = browser
        .post(&begun.verification_uri)
        .header("origin", issuer)
        .header("cookie", &cookie)
        .form(&form)
        .send()
        .await
        .unwrap();
    assert_eq!(decided.status(), 200);
    tokio::time::sleep(interval).await;
    let DeviceWait::Done(tokens) = client.device_poll(&begun.device_code, interval).await.unwrap() else {
        panic!("approved and still pending");
    };
    let session = Session::new(tokens, SystemTime::now());
    assert!(
        !session.needs_refresh(SystemTime::now()) && session.needs_refresh(SystemTime::now() + 600 * SECOND)
    );
    let next = client.refresh(&session.refresh_token.unwrap()).await.unwrap();
    let me = client.with_token(&next.access_token).whoami().await.unwrap();
    assert_eq!(me.subject, format!("user/{admin}"));
    client.revoke(&next.refresh_token.clone().unwrap()).await.unwrap();
    let ended = client.refresh(&next.refresh_token.unwrap()).await.unwrap_err();
    assert!(
        matches!(&ended, ClientError::OAuth { error, .. } if error == "invalid_grant"),
        "{ended:?}"
    );
}

/// TLS connections fail with a peer whose certificate is from another cluster, forged or expired.
async fn trust_is_checked(cluster: &Cluster, issuer: &str) {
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
    // An operator certificate that a node signed with its own key.
    let node = cluster.pki.issue("node/thief");
    let read = |path: &Path| std::fs::read_to_string(path).unwrap();
    let own = rcgen::KeyPair::from_pem(&read(&node.key)).unwrap();
    let issuer_node = rcgen::Issuer::from_ca_cert_pem(&read(&node.cert), own).unwrap();
    let mut wanted = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let uri = format!("spiffe://{DOMAIN}/operator/root").try_into().unwrap();
    wanted.subject_alt_names.push(rcgen::SanType::URI(uri));
    let key = rcgen::KeyPair::generate().unwrap();
    let forged = wanted.signed_by(&key, &issuer_node).unwrap();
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
    let late = AegisClient::with_identity(issuer, &Identity::load(&files).unwrap()).unwrap();
    assert!(
        matches!(late.whoami().await, Err(ClientError::Unreachable { .. })),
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
    assert_eq!(renewed.own().path, "service/flashdns");
    assert!(
        renewed.validity().1 > identity.validity().1 || renewed.validity().1 > SystemTime::now() + 20 * DAY
    );
    let me = AegisClient::with_identity(issuer, &renewed)
        .unwrap()
        .whoami()
        .await
        .unwrap();
    assert_eq!(me.subject, "workload/service/flashdns");
    let names: Vec<_> = std::fs::read_dir(cluster.pki.folder.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert!(
        !names.iter().any(|name| name.to_string_lossy().ends_with(".next")),
        "{names:?}"
    );
    // A client without a certificate is not authenticated.
    let anonymous = AegisClient::new(issuer, &cluster.ca())
        .unwrap()
        .whoami()
        .await
        .unwrap_err();
    assert!(
        matches!(
            anonymous,
            ClientError::Api {
                kind: hearth_types::ErrorKind::Unauthenticated,
                ..
            }
        ),
        "{anonymous:?}"
    );
}

/// When Chainfire is down, the authorizer denies writes with `Denied::Stale` but still allows reads.
async fn staleness_is_told(mut cluster: Cluster, authorizer: &Authorizer) {
    let root = hearth_service::tls::PeerIdentity {
        trust_domain: DOMAIN.to_owned(),
        path: "operator/root".to_owned(),
    };
    let actor = authorizer.authenticate_peer(&root).unwrap();
    let ask = |action| authorizer.check(&actor, action, &ResourceRef::Root).map(|_| ());
    eventually("a fresh snapshot", async || ask("vmc.image.import").ok()).await;
    cluster.store.kill();
    let begun = Instant::now();
    eventually("the snapshot to become stale", async || {
        ask("vmc.image.import").err()
    })
    .await;
    println!("changes were refused after {:?}", begun.elapsed());
    assert_eq!(ask("vmc.image.import"), Err(Denied::Stale));
    assert_eq!(ask("vmc.node.list"), Ok(()), "reads must still be allowed");
    assert_eq!(
        authorizer.at_least(i64::MAX, Duration::from_millis(100)).await,
        Err(Denied::Stale)
    );
    // Chainfire restarts with the same data, and the authorizer recovers without being restarted.
    cluster.store.start();
    eventually("the snapshot to be fresh again", async || {
        ask("vmc.image.import").ok()
    })
    .await;
}

async fn session(client: &AegisClient, username: &str) -> iam_client::wire::TokenResponse {
    let request = SessionRequest {
        username: username.to_owned(),
        password: PASSWORD.to_owned(),
        code: None,
    };
    client.sign_in(&request).await.unwrap()
}

/// A request with an idempotency key runs once across both replicas. Its response contains a secret, so it is
/// not replayed for a token that could not have created that secret.
async fn a_keyed_request_runs_once(cluster: &Cluster, [one, two]: [SocketAddr; 2], admin: &str) {
    let keyed = |urls: String| {
        AegisClient::new(&urls, &cluster.ca())
            .unwrap()
            .with_idempotency_key("once")
    };
    let here = keyed(format!("https://{one}"));
    let there = keyed(format!("https://{},https://{two}", free_port()));
    let first = signed_in(&here, admin).await;
    let second = signed_in(&there, admin).await;
    assert_eq!(second.url(), format!("https://{two}"), "the dead node is skipped");
    let check = CheckRequest {
        subject: None,
        action: "iam.user.list".to_owned(),
        on: "root".to_owned(),
        given: None,
    };
    assert!(
        first.check(&check).await.unwrap().allowed,
        "a permission check must not consume the idempotency key"
    );
    let new = iam_client::wire::NewApiKey {
        name: "once".parse().unwrap(),
        subject: None,
        days: None,
        limit: None,
    };
    let made = first.create_api_key(&new).await.unwrap();
    assert_eq!(second.create_api_key(&new).await.unwrap(), made);
    let ordinary = here.with_token(&session(&here, admin).await.access_token);
    let refused = ordinary.create_api_key(&new).await.unwrap_err();
    assert!(refused.to_string().contains("ordinary access token"), "{refused}");
}

async fn a_stale_update_is_refused(cluster: &Cluster, [one, two]: [SocketAddr; 2], admin: &str) {
    let aegis = AegisClient::new(&format!("https://{one}"), &cluster.ca()).unwrap();
    let new = NewUser {
        name: "tagged".parse().unwrap(),
        password: PASSWORD.to_owned(),
    };
    signed_in(&aegis, admin).await.create_user(&new).await.unwrap();
    let token = session(&aegis, admin).await.access_token;
    let mut tls = hearth_service::tls::anonymous_client_config(&cluster.ca()).unwrap();
    tls.alpn_protocols.clear();
    let http = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .build()
        .unwrap();
    let boundary = serde_json::json!({"subject": "user/tagged", "limit": {"role": "viewer", "on": "root"}});
    for (method, path, query, body) in [
        (
            reqwest::Method::PATCH,
            "/v1/users/tagged",
            "",
            serde_json::json!({"disabled": true}),
        ),
        (
            reqwest::Method::PUT,
            "/v1/boundaries",
            "?subject=user/tagged",
            boundary,
        ),
    ] {
        let read = http
            .get(format!("https://{one}{path}{query}"))
            .bearer_auth(&token);
        let tag = read.send().await.unwrap().headers()["etag"].clone();
        for (replica, status) in [(one, 200), (two, 412)] {
            let update = http.request(method.clone(), format!("https://{replica}{path}"));
            let update = update.bearer_auth(&token).header("if-match", &tag).json(&body);
            assert_eq!(update.send().await.unwrap().status(), status, "{path}");
        }
    }
}

/// An authorizer that is still configured with the old issuer learns the new one from Chainfire.
async fn a_renamed_node_is_accepted(cluster: &Cluster, admin: &str, authorizer: &Authorizer, tasks: &Tasks) {
    const NAME: &str = "https://cloud.test:8440";
    let three = free_port();
    iam_server::run(cluster.config("aegis-3", three, NAME), tasks.clone())
        .await
        .unwrap();
    let renamed = AegisClient::new(&format!("https://{three}"), &cluster.ca()).unwrap();
    let token = session(&renamed, admin).await.access_token;
    let issuers = renamed.with_token(&token).issuers().await.unwrap();
    let current: Vec<_> = issuers.iter().map(|one| (one.url == NAME, one.current)).collect();
    assert_eq!(current, [(false, false), (true, true)]);
    eventually("the new issuer at the authorizer", async || {
        authorizer.authenticate(&token, SystemTime::now()).ok()
    })
    .await;
}
