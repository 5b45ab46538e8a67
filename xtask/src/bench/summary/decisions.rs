//! Measures an authorization decision inside a service, which holds all bindings in memory. A binding gives a
//! user a role on a project or on an organisation.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use hearth_types::{BindingId, OrganisationId, PrincipalId, ProjectId};
use iam_authn::token::{AccessClaims, PublicKey, SigningKey, sign};
use iam_authz::{Binding, Node, Organisation, Principal, PrincipalKind, Project, ResourceRef, Role, Subject};
use iam_client::records::{SigningKeyRecord, VERSION, signing_key_key};
use iam_client::{Authorizer, AuthorizerConfig, DEFAULT_AUDIENCE, Snapshot};
use rcgen::PublicKeyData as _;
use uuid::Uuid;

use crate::bench::measurement::median;
use crate::bench::procfs::proc_field_mib;
use crate::bench::summary::table::{SCALE_FACTOR, Sample, Side, Table};

const BINDINGS: usize = 10_000;
/// Number of decisions in one round.
const DECISIONS: usize = 200_000;
/// Number of access tokens that the decisions cycle through.
const ACTORS: usize = 2000;
const ORGANISATIONS: usize = 10;
/// Binding `n` is on project `n * PROJECT_STRIDE`, modulo the number of projects.
const PROJECT_STRIDE: usize = 7;
/// Token `n` belongs to user `n * USER_STRIDE`, modulo the number of users.
const USER_STRIDE: usize = 13;
const ISSUER: &str = "https://aegis.test";

/// A generated policy with one user per four bindings and one project per ten.
#[derive(Clone, Copy)]
struct Policy {
    bindings: usize,
}

/// The types of entity. The number becomes the upper half of an id, so that the ids of two types differ.
#[derive(Clone, Copy)]
enum Entity {
    User = 1,
    Project = 2,
    Organisation = 3,
    Binding = 4,
}

/// Returns the deterministic id of entity number `n`.
fn id(entity: Entity, n: usize) -> Uuid {
    Uuid::from_u128(((entity as u128) << 64) | n as u128)
}

fn organisation(n: usize) -> OrganisationId {
    OrganisationId::from_uuid(id(Entity::Organisation, n % ORGANISATIONS))
}

impl Policy {
    fn user_count(self) -> usize {
        self.bindings / 4
    }

    fn project_count(self) -> usize {
        self.bindings / 10
    }

    fn user(self, n: usize) -> PrincipalId {
        PrincipalId::from_uuid(id(Entity::User, n % self.user_count()))
    }

    fn project(self, n: usize) -> ProjectId {
        ProjectId::from_uuid(id(Entity::Project, n % self.project_count()))
    }

    /// Builds the policy. Nine in ten bindings are on projects, and the rest are on organisations.
    fn snapshot(self) -> Result<Snapshot> {
        let mut snapshot = Snapshot::empty();
        let world = snapshot.world_mut();
        for n in 0..ORGANISATIONS {
            let name = format!("o{n}").parse()?;
            world.put_organisation(organisation(n), Organisation { name });
        }
        for n in 0..self.project_count() {
            let project = Project {
                name: format!("p{n}").parse()?,
                organisation: organisation(n),
                folder: None,
            };
            world.put_project(self.project(n), project);
        }
        for n in 0..self.user_count() {
            let user = Principal {
                kind: PrincipalKind::User,
                name: format!("u{n}").parse()?,
                disabled: false,
                epoch: 1,
                project: None,
                boundary: None,
            };
            world.put_principal(self.user(n), user);
        }
        for n in 0..self.bindings {
            world.put_binding(Binding {
                id: BindingId::from_uuid(id(Entity::Binding, n)),
                subject: Subject::User(self.user(n)),
                role: Role::ALL[n % Role::ALL.len()].into(),
                node: match n % 10 {
                    0 => Node::Organisation(organisation(n / 10)),
                    _ => Node::Project(self.project(n * PROJECT_STRIDE)),
                },
                condition: None,
            });
        }
        Ok(snapshot)
    }

    fn token(self, user: usize, key: &SigningKey) -> Result<String> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let claims = AccessClaims {
            iss: ISSUER.to_owned(),
            sub: self.user(user),
            aud: DEFAULT_AUDIENCE.to_owned(),
            exp: now + 600,
            iat: now,
            jti: user.to_string(),
            client_id: "bench".to_owned(),
            epoch: 1,
            scope: None,
            mfa_at: None,
        };
        Ok(sign(&claims, key)?)
    }
}

pub(super) fn measure(table: &mut Table, rounds: usize) -> Result<()> {
    let key_pair = rcgen::KeyPair::generate()?;
    let key = SigningKey::from_pkcs8_der("bench", &key_pair.serialize_der());
    let public_key_record = SigningKeyRecord {
        v: VERSION,
        key: PublicKey::from_point("bench", key_pair.der_bytes())?,
    };
    let resident_mib = || proc_field_mib(std::process::id(), "status", "RssAnon:");

    // The authorizers stay alive, so that the larger policy cannot reuse the memory of the smaller one.
    let mut authorizers = Vec::new();
    // The larger policy only shows how the figures scale, so it is measured once.
    for (bindings, rounds) in [(BINDINGS, rounds), (BINDINGS * SCALE_FACTOR, 1)] {
        let policy = Policy { bindings };
        let before = resident_mib()?;
        let mut snapshot = policy.snapshot()?;
        let memory_mib = resident_mib()? - before;

        // Publish the signing key, so that the authorizer accepts the benchmark's tokens.
        let record = serde_json::to_vec(&public_key_record)?;
        snapshot.apply(&signing_key_key("bench"), Some(&record));
        let config = AuthorizerConfig::new(ISSUER, "hearth.internal");
        let staleness = Duration::ZERO;
        let authorizer = Authorizer::from_snapshot(config, snapshot, staleness);
        for _ in 0..rounds {
            let micros = median_decision_us(&authorizer, policy, &key)?;
            table.add(
                &format!("Aegis, {bindings} bindings: a decision, us"),
                Side::Hearth,
                Sample::cost(micros),
            );
        }
        table.add(
            &format!("Aegis, {bindings} bindings: memory, MiB"),
            Side::Hearth,
            Sample::cost(memory_mib),
        );
        authorizers.push(authorizer);
    }
    Ok(())
}

/// Returns the median time of a decision in microseconds.
fn median_decision_us(authorizer: &Authorizer, policy: Policy, key: &SigningKey) -> Result<f64> {
    let mut actors = Vec::new();
    for n in 0..ACTORS {
        let token = policy.token(n * USER_STRIDE, key)?;
        actors.push(authorizer.authenticate(&token, SystemTime::now())?);
    }
    let mut times = Vec::with_capacity(DECISIONS);
    let mut allowed = 0;
    for n in 0..DECISIONS {
        let actor = n % ACTORS;
        let user = (actor * USER_STRIDE) % policy.user_count();
        // Every second request targets the project of binding number `user`, which belongs to this user. The
        // other requests target an arbitrary project, and are mostly denied.
        let project = if n % 2 == 0 { user * PROJECT_STRIDE } else { n };
        let vm = ResourceRef::Child {
            project: policy.project(project),
            kind: "vm",
            id: "one".to_owned(),
        };
        let started = Instant::now();
        let decision = authorizer.check(&actors[actor], "vmc.vm.get", &vm);
        times.push(started.elapsed());
        if decision.is_ok() {
            allowed += 1;
        }
    }
    ensure!(
        (DECISIONS / 4..DECISIONS * 3 / 4).contains(&allowed),
        "{allowed} of {DECISIONS} requests were allowed; about half should be"
    );
    Ok(median(&times, |time| time.as_secs_f64() * 1e6))
}
