//! Differential fuzzer for authorization: random user and role administration, and random requests by those
//! users. Both servers must allow and deny the same requests, with the same error codes and messages.

use std::time::Instant;

use chainfire_client::wire::{
    authpb,
    etcdserverpb::{self as pb, auth_client::AuthClient},
};

use super::{
    Pair, chosen_seed, known,
    random::Random,
    server::{Server, Step, Token},
};

/// Requests for each seed.
const STEPS: usize = 1500;
/// Maximum number of tokens that are kept for reuse. They include stale ones, whose users have since been
/// changed or deleted.
const TOKENS: usize = 8;
/// The user and the role with full access.
const ROOT: &str = "root";

/// One request of etcd's Auth service.
#[derive(Debug, Clone)]
pub enum Act {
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
    let range_end = random.end();
    let sum: i32 = key.iter().chain(&range_end).map(|byte| i32::from(*byte)).sum();
    authpb::Permission {
        perm_type: sum % 3,
        key,
        range_end,
    }
}

impl Act {
    fn random(random: &mut Random) -> Act {
        match random.below(100) {
            0 => Act::Disable,
            1 | 2 => Act::Enable,
            3..=17 => Act::Authenticate(pb::AuthenticateRequest {
                name: user(random),
                password: password(random),
            }),
            18..=25 => Act::UserAdd(pb::AuthUserAddRequest {
                name: user(random),
                password: password(random),
                options: random.one_in(3).then(|| authpb::UserAddOptions {
                    no_password: random.one_in(2),
                }),
                ..Default::default()
            }),
            26..=29 => Act::UserGet(pb::AuthUserGetRequest { name: user(random) }),
            30 | 31 => Act::UserList,
            32..=34 => Act::UserDelete(pb::AuthUserDeleteRequest { name: user(random) }),
            // Avoid the empty password: etcd 3.4 treats it as a password, but later releases and Chainfire as
            // none.
            35..=38 => Act::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: user(random),
                password: random.one_of(&["p", "p", "q"]),
                ..Default::default()
            }),
            39..=52 => Act::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: user(random),
                role: role(random),
            }),
            53..=57 => Act::UserRevokeRole(pb::AuthUserRevokeRoleRequest {
                name: user(random),
                role: role(random),
            }),
            58..=65 => Act::RoleAdd(pb::AuthRoleAddRequest { name: role(random) }),
            66..=70 => Act::RoleGet(pb::AuthRoleGetRequest { role: role(random) }),
            71 | 72 => Act::RoleList,
            73 | 74 => Act::RoleDelete(pb::AuthRoleDeleteRequest { role: role(random) }),
            75..=92 => Act::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
                name: role(random),
                // etcd 3.4 crashes if the permission is missing.
                perm: Some(permission(random)),
            }),
            _ => Act::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
                role: role(random),
                key: random.key(),
                range_end: random.end(),
            }),
        }
    }

    /// Rewrites requests that etcd 3.4 handles differently from later releases and Chainfire. These refuse a
    /// permission with an empty key, and hide the permissions that were granted to the `root` role on top of
    /// its full access.
    fn spare(&mut self) {
        match self {
            Act::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
                perm: Some(given), ..
            }) if given.key.is_empty() => given.key = "\0".into(),
            Act::RoleGet(asked) if asked.role == ROOT => asked.role = "r1".to_owned(),
            _ => {}
        }
    }

    async fn run(self, server: &Server) -> Outcome {
        let mut stub = AuthClient::with_interceptor(server.channel.clone(), server.token.clone());
        macro_rules! call {
            ($method:ident, $message:expr) => {
                stub.$method($message).await.map(|reply| {
                    let mut reply = reply.into_inner();
                    super::server::plain(&mut reply.header);
                    Outcome::Done(format!("{reply:?}"))
                })
            };
        }
        let outcome = match self {
            Act::Enable => call!(auth_enable, pb::AuthEnableRequest {}),
            Act::Disable => call!(auth_disable, pb::AuthDisableRequest {}),
            Act::Authenticate(message) => stub.authenticate(message).await.map(|reply| {
                let reply = reply.into_inner();
                Outcome::Token(reply.header.unwrap().revision, reply.token)
            }),
            Act::UserAdd(message) => call!(user_add, message),
            Act::UserGet(message) => call!(user_get, message),
            Act::UserList => call!(user_list, pb::AuthUserListRequest {}),
            Act::UserDelete(message) => call!(user_delete, message),
            Act::UserChangePassword(message) => call!(user_change_password, message),
            Act::UserGrantRole(message) => call!(user_grant_role, message),
            Act::UserRevokeRole(message) => call!(user_revoke_role, message),
            Act::RoleAdd(message) => call!(role_add, message),
            Act::RoleGet(message) => stub.role_get(message).await.map(|reply| {
                let mut reply = reply.into_inner();
                super::server::plain(&mut reply.header);
                // etcd returns permissions with the same start key in any order, and sometimes twice.
                reply
                    .perm
                    .sort_by_key(|given| (given.key.clone(), given.range_end.clone()));
                reply.perm.dedup();
                Outcome::Done(format!("{reply:?}"))
            }),
            Act::RoleList => call!(role_list, pb::AuthRoleListRequest {}),
            Act::RoleDelete(message) => call!(role_delete, message),
            Act::RoleGrantPermission(message) => call!(role_grant_permission, message),
            Act::RoleRevokePermission(message) => call!(role_revoke_permission, message),
        };
        outcome.unwrap_or_else(|status| Outcome::Refused(status.code(), status.message().to_owned()))
    }
}

/// One user's tokens for the two servers. The default value is the anonymous caller.
#[derive(Debug, Clone, Default)]
struct Login {
    name: String,
    ours: Token,
    theirs: Token,
}

/// Counts of allowed and denied data requests, and of successful auth requests.
#[derive(Debug, Default)]
struct Seen {
    allowed: usize,
    denied: usize,
    administered: usize,
}

impl Seen {
    /// Whether the run covered enough of each case. A run whose users may do nothing, or everything, would
    /// prove little.
    const fn is_enough(&self, steps: usize) -> bool {
        self.allowed > steps / 50 && self.denied > steps / 50 && self.administered > steps / 20
    }
}

impl Pair {
    /// Sends a request to both servers, and returns the outcomes of Chainfire and etcd, in this order.
    async fn ask(&self, act: &Act) -> (Outcome, Outcome) {
        tokio::join!(act.clone().run(&self.ours), act.clone().run(&self.theirs))
    }

    /// Authenticates with both servers. Returns `None` unless both issue a token.
    async fn sign_in(&mut self, name: &str, password: &str) -> Option<Login> {
        self.act_as(&Login::default());
        let act = Act::Authenticate(pb::AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        });
        let (Outcome::Token(_, ours), Outcome::Token(_, theirs)) = self.ask(&act).await else {
            return None;
        };
        Some(Login {
            name: name.to_owned(),
            ours: Token::new(&ours),
            theirs: Token::new(&theirs),
        })
    }

    fn act_as(&mut self, login: &Login) {
        self.ours.token.change_to(&login.ours);
        self.theirs.token.change_to(&login.theirs);
    }

    /// Restores root's password and role, enables authentication, and signs in as root. The requests are
    /// anonymous, because etcd 3.4 rejects stale tokens even while authentication is disabled.
    async fn restore_root(&mut self) -> Login {
        self.act_as(&Login::default());
        let acts = [
            Act::UserAdd(pb::AuthUserAddRequest {
                name: ROOT.into(),
                password: "p".into(),
                ..Default::default()
            }),
            Act::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: ROOT.into(),
                password: "p".into(),
                ..Default::default()
            }),
            Act::RoleAdd(pb::AuthRoleAddRequest { name: ROOT.into() }),
            Act::UserGrantRole(pb::AuthUserGrantRoleRequest {
                user: ROOT.into(),
                role: ROOT.into(),
            }),
            Act::Enable,
        ];
        for act in acts {
            let (ours, theirs) = self.ask(&act).await;
            assert_eq!(ours, theirs, "{act:?}");
        }
        self.sign_in(ROOT, "p").await.expect("root signs in")
    }

    async fn play_users(&mut self, seed: u64, steps: usize) -> Result<Seen, String> {
        let mut random = Random::new(seed);
        // An inverted range is empty, so Chainfire allows it for every user. Whether etcd allows it is an
        // artefact of its interval tree.
        random.upright = true;
        let mut root = self.restore_root().await;
        let mut logins = vec![Login::default()];
        let mut revision = 1;
        let mut seen = Seen::default();
        // Allow up to four times as many steps, because some seeds take longer to grant any permission.
        for n in 0..4 * steps {
            if n >= steps && seen.is_enough(steps) {
                break;
            }
            // Root sends most of the administration requests, and other users send most of the data requests.
            let administers = random.one_in(2);
            let by_root = random.below(10) < if administers { 8 } else { 1 };
            let login = if by_root {
                root.clone()
            } else {
                let place = usize::try_from(random.below(logins.len() as u64)).unwrap();
                logins[place].clone()
            };
            self.act_as(&login);
            let failed = |asked: String, what: String| {
                format!("seed {seed}, step {n}, as `{}`: {asked}\n{what}", login.name)
            };
            if !administers {
                let step = Step::of_data(&mut random, revision, !login.name.is_empty());
                let (ours, theirs) = tokio::join!(
                    step.clone().run(&mut self.ours),
                    step.clone().run(&mut self.theirs)
                );
                if ours != theirs && known::explained(self.version, &step, &ours, &theirs).is_none() {
                    return Err(failed(format!("{step:#?}"), super::difference(&ours, &theirs)));
                }
                if !by_root {
                    seen.allowed += usize::from(!theirs.is_refusal());
                    seen.denied += usize::from(theirs.is_refusal());
                }
                revision = theirs.revision().unwrap_or(revision).max(revision);
                continue;
            }
            let mut act = Act::random(&mut random);
            if self.version < known::STRICT_ROLES {
                act.spare();
            }
            if matches!(act, Act::Authenticate(_)) {
                self.act_as(&Login::default());
            }
            let (ours, theirs) = self.ask(&act).await;
            if ours.without_token() != theirs.without_token()
                && known::explained_refusals(&ours, &theirs).is_none()
            {
                return Err(failed(
                    format!("{act:#?}"),
                    format!("Chainfire {ours:?}\netcd      {theirs:?}"),
                ));
            }
            seen.administered += usize::from(matches!(theirs, Outcome::Done(_)));
            match (&act, ours, theirs) {
                (Act::Authenticate(asked), Outcome::Token(_, ours), Outcome::Token(_, theirs)) => {
                    if logins.len() > TOKENS {
                        // Keep the first login, which is the anonymous caller.
                        logins.remove(1);
                    }
                    logins.push(Login {
                        name: asked.name.clone(),
                        ours: Token::new(&ours),
                        theirs: Token::new(&theirs),
                    });
                }
                (Act::Disable, Outcome::Done(_), _) => root = self.restore_root().await,
                (Act::UserChangePassword(asked), Outcome::Done(_), _) if asked.name == ROOT => {
                    let signed_in = self.sign_in(ROOT, &asked.password).await;
                    root = signed_in
                        .ok_or_else(|| failed(format!("{act:#?}"), "root cannot sign in".to_owned()))?;
                }
                _ => {}
            }
        }
        Ok(seen)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_users_may_do_the_same() {
    let steps = STEPS;
    for seed in chosen_seed().map_or(1..=test_env::size(2, 13), |seed| seed..=seed) {
        let began = Instant::now();
        let Some(mut pair) = Pair::start(None).await else {
            println!("SKIPPED: etcd is not installed (apt install etcd-server)");
            return;
        };
        let seen = pair.play_users(seed, steps).await;
        let seen = seen.unwrap_or_else(|difference| panic!("{difference}"));
        println!(
            "seed {seed}, etcd {}: at least {steps} requests about and by users, {seen:?}, {} s: no difference",
            pair.version,
            began.elapsed().as_secs()
        );
        assert!(seen.is_enough(steps), "{seen:?}");
    }
}
