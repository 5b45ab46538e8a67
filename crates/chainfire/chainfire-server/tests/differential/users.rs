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
/// Maximum number of tokens that are kept for reuse. They include stale ones, whose users have since been
/// changed or deleted.
const MAX_TOKENS: usize = 8;
/// The user and the role with full access.
const ROOT: &str = "root";
/// The password that `restore_root` gives to root.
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
    /// The revision and the token. The token differs between servers, so it is not compared.
    Token(i64, String),
    Refused(tonic::Code, String),
}

impl Outcome {
    fn without_token(&self) -> Outcome {
        match self {
            Outcome::Token(revision, _) => Outcome::Token(*revision, String::new()),
            other => other.clone(),
        }
    }
}

// In these lists, repeating an entry makes it more likely. An empty name is invalid.

fn user(random: &mut Random) -> String {
    random.one_of(&[ROOT, "ann", "bob", "cid", "cid", "bob", "ann", "dan", ""])
}

fn role(random: &mut Random) -> String {
    random.one_of(&[ROOT, "r1", "r2", "r3", "r1", "r2", "r3", "r4", ""])
}

fn password(random: &mut Random) -> String {
    random.one_of(&["p", "p", "p", "q", ""])
}

/// Generates a permission whose type is determined by its range. Granting another type for the same range
/// would expose a quirk of etcd: it keeps the old permission next to the new one if the role has other ranges
/// with the same start key.
fn permission(random: &mut Random) -> authpb::Permission {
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
                name: user(random),
                password: password(random),
            }),
            18..=25 => AuthRequest::UserAdd(pb::AuthUserAddRequest {
                name: user(random),
                password: password(random),
                options: random.one_in(3).then(|| authpb::UserAddOptions {
                    no_password: random.one_in(2),
                }),
                ..Default::default()
            }),
            26..=29 => AuthRequest::UserGet(pb::AuthUserGetRequest { name: user(random) }),
            30 | 31 => AuthRequest::UserList,
            32..=34 => AuthRequest::UserDelete(pb::AuthUserDeleteRequest { name: user(random) }),
            // Avoid the empty password. etcd 3.4 accepts it as a password, whereas later releases and
            // Chainfire take it to mean that the user has no password.
            35..=38 => AuthRequest::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: user(random),
                password: random.one_of(&["p", "p", "q"]),
                ..Default::default()
            }),
            39..=52 => AuthRequest::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: user(random),
                role: role(random),
            }),
            53..=57 => AuthRequest::UserRevokeRole(pb::AuthUserRevokeRoleRequest {
                name: user(random),
                role: role(random),
            }),
            58..=65 => AuthRequest::RoleAdd(pb::AuthRoleAddRequest { name: role(random) }),
            66..=70 => AuthRequest::RoleGet(pb::AuthRoleGetRequest { role: role(random) }),
            71 | 72 => AuthRequest::RoleList,
            73 | 74 => AuthRequest::RoleDelete(pb::AuthRoleDeleteRequest { role: role(random) }),
            75..=92 => AuthRequest::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
                name: role(random),
                // etcd 3.4 crashes if the permission is missing.
                perm: Some(permission(random)),
            }),
            _ => AuthRequest::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
                role: role(random),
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
                Outcome::Token(reply.header.unwrap().revision, reply.token)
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

    /// Whether this is a signed-in user, and not the anonymous caller, whose name is empty.
    fn is_user(&self) -> bool {
        !self.name.is_empty()
    }
}

/// Counts of the data requests that users other than root had allowed and denied, and of the successful auth
/// requests.
#[derive(Debug, Default)]
struct RequestCounts {
    allowed: usize,
    denied: usize,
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
    /// Sends a request to both servers, and returns the outcomes of Chainfire and etcd, in this order.
    async fn send_to_both(&self, auth_request: &AuthRequest) -> (Outcome, Outcome) {
        tokio::join!(
            auth_request.clone().run(&self.chainfire),
            auth_request.clone().run(&self.etcd)
        )
    }

    /// Authenticates with both servers. Returns `None` unless both issue a token.
    async fn sign_in(&mut self, name: &str, password: &str) -> Option<Login> {
        self.act_as(&Login::anonymous());
        let auth_request = AuthRequest::Authenticate(pb::AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        });
        let (Outcome::Token(_, chainfire), Outcome::Token(_, etcd)) = self.send_to_both(&auth_request).await
        else {
            return None;
        };
        Some(Login {
            name: name.to_owned(),
            chainfire: Token::new(&chainfire),
            etcd: Token::new(&etcd),
        })
    }

    /// Makes the following requests to both servers carry the tokens of `login`.
    fn act_as(&mut self, login: &Login) {
        self.chainfire.token.copy_from(&login.chainfire);
        self.etcd.token.copy_from(&login.etcd);
    }

    /// Restores root's password and role, enables authentication, and signs in as root. The requests are
    /// anonymous, because etcd 3.4 rejects stale tokens even while authentication is disabled.
    async fn restore_root(&mut self) -> Login {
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
            let (chainfire, etcd) = self.send_to_both(&auth_request).await;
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
    async fn compare_admin_request(&mut self, request: &AuthRequest) -> Result<(Outcome, Outcome), String> {
        if matches!(request, AuthRequest::Authenticate(_)) {
            self.act_as(&Login::anonymous());
        }
        let (chainfire, etcd) = self.send_to_both(request).await;
        if chainfire.without_token() != etcd.without_token()
            && known::explain_auth_difference(&chainfire, &etcd).is_none()
        {
            return Err(format!("Chainfire {chainfire:?}\netcd      {etcd:?}"));
        }
        Ok((chainfire, etcd))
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
        let mut root = self.restore_root().await;
        let mut logins = vec![Login::anonymous()];
        let mut revision = 1;
        let mut counts = RequestCounts::default();
        // Allow up to four times as many steps, because some seeds take longer to grant any permission.
        for n in 0..4 * steps {
            if n >= steps && counts.is_enough(steps) {
                break;
            }
            // Root sends most of the administration requests, and other users send most of the data requests.
            let is_admin_request = random.one_in(2);
            let root_chance_in_ten = if is_admin_request { 8 } else { 1 };
            let by_root = random.below(10) < root_chance_in_ten;
            let login = if by_root {
                root.clone()
            } else {
                let index = usize::try_from(random.below(logins.len() as u64)).unwrap();
                logins[index].clone()
            };
            self.act_as(&login);
            let with_context = |request: String, detail: String| {
                format!("seed {seed}, step {n}, as `{}`: {request}\n{detail}", login.name)
            };

            if !is_admin_request {
                let step = Step::random_for_auth(&mut random, revision, login.is_user());
                let compared = self.compare_data_request(&step).await;
                let etcd = compared.map_err(|detail| with_context(format!("{step:#?}"), detail))?;
                if !by_root {
                    if etcd.is_refusal() {
                        counts.denied += 1;
                    } else {
                        counts.allowed += 1;
                    }
                }
                if let Some(reported_revision) = etcd.revision() {
                    revision = revision.max(reported_revision);
                }
                continue;
            }

            let mut auth_request = AuthRequest::random(&mut random);
            if self.version < known::STRICT_ROLES {
                auth_request.adapt_to_old_etcd();
            }
            let compared = self.compare_admin_request(&auth_request).await;
            let (chainfire, etcd) =
                compared.map_err(|detail| with_context(format!("{auth_request:#?}"), detail))?;
            if matches!(etcd, Outcome::Done(_)) {
                counts.administered += 1;
            }

            // Keep new tokens for later steps.
            if let AuthRequest::Authenticate(request) = &auth_request
                && let Outcome::Token(_, chainfire_token) = &chainfire
                && let Outcome::Token(_, etcd_token) = &etcd
            {
                if logins.len() > MAX_TOKENS {
                    // Drop the oldest user. Index 0 is the anonymous caller, which stays.
                    logins.remove(1);
                }
                logins.push(Login {
                    name: request.name.clone(),
                    chainfire: Token::new(chainfire_token),
                    etcd: Token::new(etcd_token),
                });
            }

            // Disabling auth or changing root's password invalidates root's token, so sign in again.
            let succeeded = matches!(chainfire, Outcome::Done(_));
            match &auth_request {
                AuthRequest::Disable if succeeded => root = self.restore_root().await,
                AuthRequest::UserChangePassword(request) if succeeded && request.name == ROOT => {
                    let signed_in = self.sign_in(ROOT, &request.password).await;
                    root = signed_in.ok_or_else(|| {
                        with_context(format!("{auth_request:#?}"), "root cannot sign in".to_owned())
                    })?;
                }
                _ => {}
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
        // The second count applies to a long run.
        None => 1..=test_env::size(2, 13),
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
