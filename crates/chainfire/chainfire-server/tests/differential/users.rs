//! Differential fuzzer for authorization: random user and role administration, and random requests by those
//! users. Both servers must allow and deny the same requests, with the same error codes and messages.

use std::time::Instant;

use chainfire_client::wire::{
    authpb,
    etcdserverpb::{self as pb, auth_client::AuthClient},
};

use super::{
    ServerPair, chosen_seed, known,
    random::Random,
    server::{Server, Step, StepResponse, Token},
};

/// Requests for each seed.
const STEPS: usize = 1500;
const SEED_COUNT: u64 = 2;
const FULL_RUN_SEED_COUNT: u64 = 13;
/// Maximum number of tokens that are kept for reuse. They include stale ones, whose users have since been
/// changed or deleted.
const MAX_TOKENS: usize = 8;
/// The user and the role with full access.
const ROOT: &str = "root";
/// The password that `set_up_root` gives to root.
const ROOT_PASSWORD: &str = "p";

/// One request of etcd's Auth service.
#[derive(Debug, Clone)]
pub enum AuthRequest {
    Enable,
    Disable,
    Authenticate(pb::AuthenticateRequest),
    UserAdd(pb::AuthUserAddRequest),
    UserGet(pb::AuthUserGetRequest),
    UserList,
    UserDelete(pb::AuthUserDeleteRequest),
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    RoleAdd(pb::AuthRoleAddRequest),
    RoleGet(pb::AuthRoleGetRequest),
    RoleList,
    RoleDelete(pb::AuthRoleDeleteRequest),
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// The result of an auth request: the response without the server's ids, or the error.
#[derive(Debug, PartialEq, Clone)]
pub enum Outcome {
    /// The response in its `Debug` format.
    Done(String),
    /// A successful sign-in. The token differs between servers, so it is not compared.
    SignedIn {
        revision: i64,
        token: String,
    },
    Refused(tonic::Code, String),
}

impl Outcome {
    fn token(&self) -> Option<&str> {
        match self {
            Outcome::SignedIn { token, .. } => Some(token.as_str()),
            Outcome::Done(_) | Outcome::Refused(..) => None,
        }
    }

    fn without_token(&self) -> Outcome {
        match self {
            Outcome::SignedIn { revision, .. } => Outcome::SignedIn {
                revision: *revision,
                token: String::new(),
            },
            other => other.clone(),
        }
    }
}

/// What the two servers answered to the same auth request.
struct Outcomes {
    chainfire: Outcome,
    etcd: Outcome,
}

// In these lists, repeating an entry makes it more likely. An empty name is invalid.

fn random_user(random: &mut Random) -> String {
    random.one_of(&[ROOT, "ann", "bob", "cid", "cid", "bob", "ann", "dan", ""])
}

fn random_role(random: &mut Random) -> String {
    random.one_of(&[ROOT, "r1", "r2", "r3", "r1", "r2", "r3", "r4", ""])
}

fn random_password(random: &mut Random) -> String {
    random.one_of(&["p", "p", "p", "q", ""])
}

/// Generates a permission. Its type is a hash of its range, so that one range always gets the same type.
///
/// Granting another type for the same range would expose a quirk of etcd: it keeps the old permission next to
/// the new one if the role has other ranges with the same start key.
fn random_permission(random: &mut Random) -> authpb::Permission {
    let key = random.key();
    let range_end = random.range_end();
    let byte_sum: i32 = key.iter().chain(&range_end).map(|byte| i32::from(*byte)).sum();
    authpb::Permission {
        // The three types are read, write, and both.
        perm_type: byte_sum % 3,
        key,
        range_end,
    }
}

impl AuthRequest {
    fn random(random: &mut Random) -> AuthRequest {
        match random.below(100) {
            0 => AuthRequest::Disable,
            1 | 2 => AuthRequest::Enable,
            3..=17 => AuthRequest::Authenticate(pb::AuthenticateRequest {
                name: random_user(random),
                password: random_password(random),
            }),
            18..=25 => AuthRequest::UserAdd(pb::AuthUserAddRequest {
                name: random_user(random),
                password: random_password(random),
                options: random.one_in(3).then(|| authpb::UserAddOptions {
                    no_password: random.one_in(2),
                }),
                ..Default::default()
            }),
            26..=29 => AuthRequest::UserGet(pb::AuthUserGetRequest {
                name: random_user(random),
            }),
            30 | 31 => AuthRequest::UserList,
            32..=34 => AuthRequest::UserDelete(pb::AuthUserDeleteRequest {
                name: random_user(random),
            }),
            // Avoid the empty password. etcd 3.4 accepts it as a password, whereas later releases and
            // Chainfire take it to mean that the user has no password.
            35..=38 => AuthRequest::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: random_user(random),
                password: random.one_of(&["p", "p", "q"]),
                ..Default::default()
            }),
            39..=52 => AuthRequest::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: random_user(random),
                role: random_role(random),
            }),
            53..=57 => AuthRequest::UserRevokeRole(pb::AuthUserRevokeRoleRequest {
                name: random_user(random),
                role: random_role(random),
            }),
            58..=65 => AuthRequest::RoleAdd(pb::AuthRoleAddRequest {
                name: random_role(random),
            }),
            66..=70 => AuthRequest::RoleGet(pb::AuthRoleGetRequest {
                role: random_role(random),
            }),
            71 | 72 => AuthRequest::RoleList,
            73 | 74 => AuthRequest::RoleDelete(pb::AuthRoleDeleteRequest {
                role: random_role(random),
            }),
            75..=92 => AuthRequest::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
                name: random_role(random),
                // etcd 3.4 crashes if the permission is missing.
                perm: Some(random_permission(random)),
            }),
            _ => AuthRequest::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
                role: random_role(random),
                key: random.key(),
                range_end: random.range_end(),
            }),
        }
    }

    /// Rewrites the two requests that etcd 3.4 handles differently from later releases and Chainfire.
    fn adapt_to_old_etcd(&mut self) {
        match self {
            // Only etcd 3.4 accepts a permission with an empty key.
            AuthRequest::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
                perm: Some(grant),
                ..
            }) if grant.key.is_empty() => grant.key = "\0".into(),
            // Only etcd 3.4 lists the permissions granted to the `root` role on top of its full access.
            AuthRequest::RoleGet(request) if request.role == ROOT => request.role = "r1".to_owned(),
            _ => {}
        }
    }

    async fn run(self, server: &Server) -> Outcome {
        let mut stub = AuthClient::with_interceptor(server.channel.clone(), server.token.clone());
        macro_rules! call {
            ($method:ident, $message:expr) => {
                stub.$method($message).await.map(|reply| {
                    let mut reply = reply.into_inner();
                    super::server::normalize_header(&mut reply.header);
                    Outcome::Done(format!("{reply:?}"))
                })
            };
        }
        let outcome = match self {
            AuthRequest::Enable => call!(auth_enable, pb::AuthEnableRequest {}),
            AuthRequest::Disable => call!(auth_disable, pb::AuthDisableRequest {}),
            AuthRequest::Authenticate(message) => stub.authenticate(message).await.map(|reply| {
                let reply = reply.into_inner();
                Outcome::SignedIn {
                    revision: reply.header.unwrap().revision,
                    token: reply.token,
                }
            }),
            AuthRequest::UserAdd(message) => call!(user_add, message),
            AuthRequest::UserGet(message) => call!(user_get, message),
            AuthRequest::UserList => call!(user_list, pb::AuthUserListRequest {}),
            AuthRequest::UserDelete(message) => call!(user_delete, message),
            AuthRequest::UserChangePassword(message) => call!(user_change_password, message),
            AuthRequest::UserGrantRole(message) => call!(user_grant_role, message),
            AuthRequest::UserRevokeRole(message) => call!(user_revoke_role, message),
            AuthRequest::RoleAdd(message) => call!(role_add, message),
            AuthRequest::RoleGet(message) => stub.role_get(message).await.map(|reply| {
                let mut reply = reply.into_inner();
                super::server::normalize_header(&mut reply.header);
                // etcd returns permissions with the same start key in any order, and sometimes twice.
                reply
                    .perm
                    .sort_by_key(|grant| (grant.key.clone(), grant.range_end.clone()));
                reply.perm.dedup();
                Outcome::Done(format!("{reply:?}"))
            }),
            AuthRequest::RoleList => call!(role_list, pb::AuthRoleListRequest {}),
            AuthRequest::RoleDelete(message) => call!(role_delete, message),
            AuthRequest::RoleGrantPermission(message) => call!(role_grant_permission, message),
            AuthRequest::RoleRevokePermission(message) => call!(role_revoke_permission, message),
        };
        outcome.unwrap_or_else(|status| Outcome::Refused(status.code(), status.message().to_owned()))
    }
}

/// One user's tokens for the two servers.
#[derive(Debug, Clone, Default)]
struct Login {
    name: String,
    chainfire: Token,
    etcd: Token,
}

impl Login {
    fn anonymous() -> Login {
        Login::default()
    }

    /// Returns the login that `name` got from a sign-in, or `None` unless both servers issued a token.
    fn from_outcomes(name: &str, outcomes: &Outcomes) -> Option<Login> {
        Some(Login {
            name: name.to_owned(),
            chainfire: Token::new(outcomes.chainfire.token()?),
            etcd: Token::new(outcomes.etcd.token()?),
        })
    }

    /// Whether this is a signed-in user, and not the anonymous caller, whose name is empty.
    fn is_user(&self) -> bool {
        !self.name.is_empty()
    }
}

/// The callers that can send a request.
struct Callers {
    /// Root's current login.
    root: Login,
    /// The anonymous caller, followed by the latest random sign-ins, oldest first.
    others: Vec<Login>,
}

impl Callers {
    fn pick_other(&self, random: &mut Random) -> Login {
        let index = usize::try_from(random.below(self.others.len() as u64)).unwrap();
        self.others[index].clone()
    }

    fn remember(&mut self, login: Login) {
        if self.others.len() > MAX_TOKENS {
            // Drop the oldest sign-in. Index 0 is the anonymous caller, which stays.
            self.others.remove(1);
        }
        self.others.push(login);
    }
}

#[derive(Debug, Default)]
struct RequestCounts {
    /// Data requests by [`Callers::others`] that succeeded.
    allowed: usize,
    /// Data requests by [`Callers::others`] that failed.
    denied: usize,
    /// Successful auth requests, not counting sign-ins.
    administered: usize,
}

impl RequestCounts {
    /// Whether the run covered enough of each case. A run whose users may do nothing, or everything, would
    /// prove little.
    const fn is_enough(&self, steps: usize) -> bool {
        self.allowed > steps / 50 && self.denied > steps / 50 && self.administered > steps / 20
    }
}

impl ServerPair {
    async fn send_to_both(&self, auth_request: &AuthRequest) -> Outcomes {
        let (chainfire, etcd) = tokio::join!(
            auth_request.clone().run(&self.chainfire),
            auth_request.clone().run(&self.etcd)
        );
        Outcomes { chainfire, etcd }
    }

    /// Authenticates with both servers. Returns `None` unless both issue a token.
    async fn sign_in(&mut self, name: &str, password: &str) -> Option<Login> {
        self.act_as(&Login::anonymous());
        let auth_request = AuthRequest::Authenticate(pb::AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        });
        Login::from_outcomes(name, &self.send_to_both(&auth_request).await)
    }

    /// Makes the following requests to both servers carry the tokens of `login`.
    fn act_as(&mut self, login: &Login) {
        self.chainfire.token.copy_from(&login.chainfire);
        self.etcd.token.copy_from(&login.etcd);
    }

    /// Restores root's password and role, enables authentication, and signs in as root. The requests are
    /// anonymous, because etcd 3.4 rejects stale tokens even while authentication is disabled.
    async fn set_up_root(&mut self) -> Login {
        self.act_as(&Login::anonymous());
        let setup_requests = [
            AuthRequest::UserAdd(pb::AuthUserAddRequest {
                name: ROOT.into(),
                password: ROOT_PASSWORD.into(),
                ..Default::default()
            }),
            AuthRequest::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: ROOT.into(),
                password: ROOT_PASSWORD.into(),
                ..Default::default()
            }),
            AuthRequest::RoleAdd(pb::AuthRoleAddRequest { name: ROOT.into() }),
            AuthRequest::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: ROOT.into(),
                role: ROOT.into(),
            }),
            AuthRequest::Enable,
        ];
        for auth_request in setup_requests {
            let Outcomes { chainfire, etcd } = self.send_to_both(&auth_request).await;
            assert_eq!(chainfire, etcd, "{auth_request:?}");
        }
        self.sign_in(ROOT, ROOT_PASSWORD).await.expect("root signs in")
    }

    /// Sends a key or lease request to both servers. Returns etcd's response, or the unexplained difference.
    async fn compare_data_request(&mut self, step: &Step) -> Result<StepResponse, String> {
        let (chainfire, etcd) = tokio::join!(
            step.clone().run(&mut self.chainfire),
            step.clone().run(&mut self.etcd)
        );
        if chainfire != etcd && known::explain_difference(self.version, step, &chainfire, &etcd).is_none() {
            return Err(super::describe_difference(&chainfire, &etcd));
        }
        Ok(etcd)
    }

    /// Like [`Self::send_to_both`], but an unexplained difference is an error.
    async fn compare_auth_request(&mut self, request: &AuthRequest) -> Result<Outcomes, String> {
        if matches!(request, AuthRequest::Authenticate(_)) {
            self.act_as(&Login::anonymous());
        }
        let Outcomes { chainfire, etcd } = self.send_to_both(request).await;
        if chainfire.without_token() != etcd.without_token()
            && known::explain_auth_difference(&chainfire, &etcd).is_none()
        {
            return Err(format!("Chainfire {chainfire:?}\netcd      {etcd:?}"));
        }
        Ok(Outcomes { chainfire, etcd })
    }

    /// Updates `callers` after an auth request. A new token is kept for later steps. Disabling auth or
    /// changing root's password invalidates root's token, so root then signs in again.
    async fn update_callers(
        &mut self,
        callers: &mut Callers,
        request: &AuthRequest,
        outcomes: &Outcomes,
    ) -> Result<(), String> {
        let succeeded = matches!(outcomes.chainfire, Outcome::Done(_));
        match request {
            AuthRequest::Authenticate(credentials) => {
                if let Some(login) = Login::from_outcomes(&credentials.name, outcomes) {
                    callers.remember(login);
                }
            }
            AuthRequest::Disable if succeeded => callers.root = self.set_up_root().await,
            AuthRequest::UserChangePassword(change) if succeeded && change.name == ROOT => {
                callers.root = self
                    .sign_in(ROOT, &change.password)
                    .await
                    .ok_or("root cannot sign in")?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends at least `steps` requests generated from `seed`, each as a random caller. Half are data requests
    /// (keys and leases), and half go to the Auth service. The error describes the first difference.
    async fn compare_random_requests_by_users(
        &mut self,
        seed: u64,
        steps: usize,
    ) -> Result<RequestCounts, String> {
        let mut random = Random::new(seed);
        // An inverted range is empty, so Chainfire allows it for every user. Whether etcd allows it is an
        // artefact of its interval tree.
        random.avoid_inverted_ranges = true;
        let mut callers = Callers {
            root: self.set_up_root().await,
            others: vec![Login::anonymous()],
        };
        let mut revision = 1;
        let mut counts = RequestCounts::default();
        // Allow up to four times as many steps, because some seeds take longer to grant any permission.
        for n in 0..4 * steps {
            if n >= steps && counts.is_enough(steps) {
                break;
            }
            // Root sends most of the auth requests, and the others send most of the data requests.
            let is_auth_request = random.one_in(2);
            let root_chance_in_ten = if is_auth_request { 8 } else { 1 };
            let by_root = random.below(10) < root_chance_in_ten;
            let login = if by_root {
                callers.root.clone()
            } else {
                callers.pick_other(&mut random)
            };
            self.act_as(&login);
            let context = format!("seed {seed}, step {n}, as `{}`", login.name);

            if is_auth_request {
                let mut request = AuthRequest::random(&mut random);
                if self.version < known::STRICT_ROLES {
                    request.adapt_to_old_etcd();
                }
                let with_context = |detail: String| format!("{context}: {request:#?}\n{detail}");
                let outcomes = self.compare_auth_request(&request).await.map_err(with_context)?;
                if matches!(outcomes.etcd, Outcome::Done(_)) {
                    counts.administered += 1;
                }
                self.update_callers(&mut callers, &request, &outcomes)
                    .await
                    .map_err(with_context)?;
            } else {
                let step = Step::random_for_auth(&mut random, revision, login.is_user());
                let with_context = |detail: String| format!("{context}: {step:#?}\n{detail}");
                let response = self.compare_data_request(&step).await.map_err(with_context)?;
                if !by_root {
                    if response.is_refusal() {
                        counts.denied += 1;
                    } else {
                        counts.allowed += 1;
                    }
                }
                if let Some(reported_revision) = response.revision() {
                    revision = revision.max(reported_revision);
                }
            }
        }
        Ok(counts)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn authorization_decisions_match_etcd() {
    let steps = STEPS;
    let seeds = match chosen_seed() {
        Some(seed) => seed..=seed,
        None => 1..=test_env::size(SEED_COUNT, FULL_RUN_SEED_COUNT),
    };
    for seed in seeds {
        let started = Instant::now();
        let Some(mut pair) = ServerPair::start(None).await else {
            println!("SKIPPED: etcd is not installed (apt install etcd-server)");
            return;
        };
        let counts = pair.compare_random_requests_by_users(seed, steps).await;
        let counts = counts.unwrap_or_else(|difference| panic!("{difference}"));
        println!(
            "seed {seed}, etcd {}: at least {steps} requests about and by users, {counts:?}, {} s: no difference",
            pair.version,
            started.elapsed().as_secs()
        );
        assert!(counts.is_enough(steps), "{counts:?}");
    }
}
