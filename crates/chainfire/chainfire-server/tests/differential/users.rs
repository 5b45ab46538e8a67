//! Random administration of users and roles, and random requests by those users: both servers must allow and refuse the
//! same, with the same codes and texts.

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
/// Tokens that are remembered; among them those of users that have changed since, or are gone.
const TOKENS: usize = 8;
/// Who may always do everything.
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

/// What it came to: the answer without its header's ids, or the refusal.
#[derive(Debug, PartialEq, Clone)]
pub enum Outcome {
    Done(String),
    /// The token itself is each server's own.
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

/// The same range always gets the same kind of access: etcd keeps the old one beside the new one when a role has other
/// ranges that begin with the same key.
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
            // An empty one is a password for etcd 3.4, and none for later releases and Chainfire.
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
                // Without one etcd 3.4 crashes.
                perm: Some(permission(random)),
            }),
            _ => Act::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
                role: role(random),
                key: random.key(),
                range_end: random.end(),
            }),
        }
    }

    /// Leaves out what etcd 3.4 takes and later releases refuse or hide, as Chainfire does: a permission from no key, and
    /// what was given to the role `root` beside its right to everything.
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
                // etcd has those that begin with the same key in any order, and some twice.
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

/// Who asks: the same user's token at each server.
#[derive(Debug, Clone, Default)]
struct Login {
    name: String,
    ours: Token,
    theirs: Token,
}

/// How often users were let through and turned away.
#[derive(Debug, Default)]
struct Seen {
    allowed: usize,
    denied: usize,
    administered: usize,
}

impl Seen {
    /// A generator whose users may do nothing, or everything, would prove little.
    const fn is_enough(&self, steps: usize) -> bool {
        self.allowed > steps / 50 && self.denied > steps / 50 && self.administered > steps / 20
    }
}

impl Pair {
    /// Both answers to one request.
    async fn ask(&self, act: &Act) -> (Outcome, Outcome) {
        tokio::join!(act.clone().run(&self.ours), act.clone().run(&self.theirs))
    }

    /// Signs in at both; `None` when both refuse.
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

    /// Switches authentication on, and makes sure that root can do what it wants, whatever was done to it. As nobody:
    /// etcd 3.4 refuses ended tokens also while nobody needs one.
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
        // Whether one may ask for a range that ends before it begins is an accident of etcd's interval tree: it holds
        // nothing, and Chainfire lets everybody.
        random.upright = true;
        let mut root = self.restore_root().await;
        let mut logins = vec![Login::default()];
        let mut revision = 1;
        let mut seen = Seen::default();
        // Some seeds take longer to grant anything.
        for n in 0..4 * steps {
            if n >= steps && seen.is_enough(steps) {
                break;
            }
            // Administration is mostly root's; data is mostly the others'.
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
                    format!("ours   {ours:?}\ntheirs {theirs:?}"),
                ));
            }
            seen.administered += usize::from(matches!(theirs, Outcome::Done(_)));
            match (&act, ours, theirs) {
                (Act::Authenticate(asked), Outcome::Token(_, ours), Outcome::Token(_, theirs)) => {
                    if logins.len() > TOKENS {
                        // The first is nobody.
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
                    root = signed_in.ok_or_else(|| failed(format!("{act:#?}"), "root is out".to_owned()))?;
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
